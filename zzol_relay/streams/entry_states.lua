-- A function for other scripts: whether an entry is still in its stream.
--
-- entry_states(stream, hash of the shard) returns a function of (entry id, event id), which returns a letter:
--   P  present
--   T  trimmed: older than the retention, or trimmed behind the consumer groups
--   A  absent for another reason
local function entry_states(stream, hash)
  local shard = redis.call('HMGET', hash, 'retention_ms', 'trimmed_from', 'trimmed_to')
  local retention = tonumber(shard[1] or '0')
  local from, to = shard[2], shard[3]
  local horizon = 0
  if retention > 0 then
    local now = redis.call('TIME')
    horizon = now[1] * 1000 + math.floor(now[2] / 1000) - retention
  end
  local is_stream = redis.call('TYPE', stream).ok == 'stream'

-- include entry_ids.lua

  local function trimmed(id)
    if tonumber(string.match(id, '^%d+')) < horizon then
      return true
    end
    return from and to and below(id, to) and not below(id, from)
  end

  local function present(entry_id, event_id)
    local found = redis.call('XRANGE', stream, entry_id, entry_id)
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

  return function(entry_id, event_id)
    if is_stream and present(entry_id, event_id) then
      return 'P'
    end
    return trimmed(entry_id) and 'T' or 'A'
  end
end
