-- Publish one event: once within the deduplication window, and in sequence order within its channel.
--
-- KEYS  1 the stream
--       2 hash of the shard (epoch, retention_ms)
--       3 memory of the event's id
--       4 last sequence of the channel (unused in the modes replay, restore and unordered)
--       5 memory of this replay (only used in the mode replay)
-- ARGV  1 mode: next, head, replay, restore or unordered (see Mode in core/ordering.py)
--       2 epoch in which the order was proven and the shard was chosen (unused in the mode restore)
--       3 sequence of the event
--       4 the channel's last sequence must be this (mode next), or at least this (mode head)
--       5 milliseconds to remember the event's id
--       6 milliseconds to remember the channel's last sequence
--       7 and more: the fields of the entry
--
-- Replies with one string:
--   PUBLISHED <entry id>       the entry was added
--   DUPLICATE <entry id>       it was there already
--   PAST <last sequence>       the sequence is not above the channel's last one
--   DEFERRED <last sequence>   the event before it is missing
--   EPOCH <epoch>              Redis may have lost data since, or the stream's number of shards changes
--
-- Redis does not roll a script back. So this one reads first, then adds the entry, and then writes its other keys: if
-- XADD fails (no memory, wrong type), the event must not be remembered as published.
local mode = ARGV[1]
local ordered = mode == 'next' or mode == 'head'
local replay = mode == 'replay'

local shard = redis.call('HMGET', KEYS[2], 'epoch', 'retention_ms')
if mode ~= 'restore' and shard[1] ~= ARGV[2] then
  return 'EPOCH ' .. (shard[1] or '')
end

-- An operator replays an event on purpose, so its first publication does not count. But each replay happens only once.
local seen = redis.call('GET', replay and KEYS[5] or KEYS[3])
if seen then
  return 'DUPLICATE ' .. seen
end

if ordered then
  local sequence = tonumber(ARGV[3])
  local last = tonumber(redis.call('GET', KEYS[4]) or '0')
  if sequence <= last then
    return string.format('PAST %.0f', last)
  end
  local before = tonumber(ARGV[4])
  if last < before or (mode == 'next' and last > before) then
    return string.format('DEFERRED %.0f', last)
  end
end

local id
local retention = tonumber(shard[2] or '0')
if retention > 0 then
  local now = redis.call('TIME')
  local horizon = string.format('%.0f', now[1] * 1000 + math.floor(now[2] / 1000) - retention)
  id = redis.call('XADD', KEYS[1], 'MINID', '~', horizon, '*', unpack(ARGV, 7))
else
  id = redis.call('XADD', KEYS[1], '*', unpack(ARGV, 7))
end

redis.call('SET', KEYS[3], id, 'PX', ARGV[5])
if replay then
  redis.call('SET', KEYS[5], id, 'PX', ARGV[5])
elseif ordered then
  redis.call('SET', KEYS[4], ARGV[3], 'PX', ARGV[6])
end
return 'PUBLISHED ' .. id
