-- Read the deduplication state of events. MGET would need another privilege.
--
-- KEYS  1 hash of the shard (setback)
--       and for each event: its deduplication key, the last sequence of its channel, and the channel's key "back"
-- ARGV  1 milliseconds for which a last sequence is remembered
--       2 time of the stream's last setback as the database has it, or 0. An older copy of the shard lacks it.
--
-- Replies the time of a recent lossy failover, and then the entry id and the last sequence of each event. What is
-- missing is ''.

-- include channel_state.lua

local noted = redis.call('HGET', KEYS[1], 'setback') or '0'
local setback = recent_setback(tonumber(ARGV[2]) > tonumber(noted) and ARGV[2] or noted, ARGV[1])
local values = {setback or ''}
for k = 2, #KEYS, 3 do
  local is_forgotten = setback and read_back(KEYS[k + 2]).valid_since ~= setback
  values[#values + 1] = redis.call('GET', KEYS[k]) or ''
  values[#values + 1] = not is_forgotten and redis.call('GET', KEYS[k + 1]) or ''
end
return values
