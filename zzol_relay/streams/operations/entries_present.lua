-- Find out which entries are still in a stream, without sending their data.
--
-- KEYS  1 the stream
--       2 hash of the shard (retention_ms, trimmed_from, trimmed_to)
-- ARGV  entry id, event id, entry id, event id, ...
--
-- Replies a string with one letter for each pair:
--   P  present
--   T  trimmed: older than the retention, or trimmed behind the consumer groups
--   A  absent for another reason
local shard = redis.call('HMGET', KEYS[2], 'retention_ms', 'trimmed_from', 'trimmed_to')
local retention = tonumber(shard[1] or '0')
local from, to = shard[2], shard[3]
local horizon = 0
if retention > 0 then
  local now = redis.call('TIME')
  horizon = now[1] * 1000 + math.floor(now[2] / 1000) - retention
end
local is_stream = redis.call('TYPE', KEYS[1]).ok == 'stream'

-- include entry_ids.lua

local function trimmed(id)
  if tonumber(string.match(id, '^%d+')) < horizon then
    return true
  end
  return from and to and below(id, to) and not below(id, from)
end

local function present(entry_id, event_id)
  local found = redis.call('XRANGE', KEYS[1], entry_id, entry_id)
  if #found == 0 then
    return false
  end
  -- If Redis's clock was set back, the id may belong to another event.
  local fields = found[1][2]
  for i = 1, #fields, 2 do
    if fields[i] == 'id' then
      return fields[i + 1] == event_id
    end
  end
  return false
end

local letters = {}
for i = 1, #ARGV, 2 do
  if is_stream and present(ARGV[i], ARGV[i + 1]) then
    letters[#letters + 1] = 'P'
  elseif trimmed(ARGV[i]) then
    letters[#letters + 1] = 'T'
  else
    letters[#letters + 1] = 'A'
  end
end
return table.concat(letters)
