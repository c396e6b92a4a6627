-- Functions for other scripts: whether an entry is still in its stream, and why not.

-- include entry_ids.lua

-- An entry's "mark", or fingerprint: the end of its event id. A Redis that has lost an entry may give its id to another
-- event.
local function mark_of(entry)
  local fields = entry[2]
  for i = 1, #fields, 2 do
    if fields[i] == 'id' then
      -- Other programs may write any bytes there.
      return string.match(string.sub(fields[i + 1], -12), '^%x+$') or ''
    end
  end
  return ''
end

-- Returns a function of an entry id and a mark: whether the stream has that event.
--
-- A change of shards keeps the milliseconds of an id, and may raise its number. So a copy of the stream from before the
-- change can have the entry 1700-5 as 1700-2. And a backup of the database from before it can name 1700-5 as 1700-2.
local function presence(stream, hash)
  local moved = redis.call('HGET', hash, 'moved') or '0-0'
  local marks_by_time = {}
  return function(entry_id, mark)
    local found = redis.call('XRANGE', stream, entry_id, entry_id)[1]
    if found and mark_of(found) == mark then
      return true
    end
    local ms, number = string.match(entry_id, '^(%d+)-(%d+)$')
    local may_have_risen = below(entry_id, moved)
    if mark == '' or (number == '0' and not may_have_risen) then
      return false
    end
    if not marks_by_time[ms] then
      marks_by_time[ms] = {}
      for _, entry in ipairs(redis.call('XRANGE', stream, ms, ms, 'COUNT', 2000)) do
        marks_by_time[ms][mark_of(entry)] = entry[1]
      end
    end
    local other_id = marks_by_time[ms][mark]
    return other_id ~= nil and (below(other_id, entry_id) or not below(moved, other_id))
  end
end

-- Returns a function of an entry id: whether it is older than the retention, or was trimmed behind the consumer groups.
local function expiry(hash)
  local retention, from, to = unpack(redis.call('HMGET', hash, 'retention_ms', 'trimmed_from', 'trimmed_to'))
  local horizon = 0
  if tonumber(retention or '0') > 0 then
    local now = redis.call('TIME')
    horizon = now[1] * 1000 + math.floor(now[2] / 1000) - retention
  end
  return function(id)
    if tonumber(string.match(id, '^%d+')) < horizon then
      return true
    end
    return from and to and below(id, to) and not below(id, from)
  end
end

-- Whether an event's entry is gone although it has not expired, for example because somebody has deleted it.
local function is_gone_early(stream, hash, entry_id, event_id)
  if redis.call('TYPE', stream).ok == 'stream' and presence(stream, hash)(entry_id, string.sub(event_id, -12)) then
    return false
  end
  return not expiry(hash)(entry_id)
end
