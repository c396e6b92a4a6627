-- Helpers for publish.lua that handle Redis data loss, lost database commits and reused event IDs.
-- They use that script's KEYS, call and shard variables and its other includes. "event" is one event's argument list.

-- Return the value of one of the event's entry fields, or nil if it has no such field.
local function field_of(event, name)
  for i = 7, #event, 2 do
    if event[i] == name then
      return event[i + 1]
    end
  end
end

-- Return whether the event's entry has disappeared without being trimmed, for example because it was deleted.
local function is_lost(entry_id, event)
  return is_gone_early(KEYS[1], KEYS[2], entry_id, field_of(event, 'id'))
end

-- Return whether a repair is resending an event whose entry predates a lossy failover and has been trimmed. Consumers
-- need such an event again.
local function is_needed_again(entry_id, event)
  local setback = recent_setback(shard[4], event[6])
  if not setback or parse(entry_id) > tonumber(setback) then
    return false
  end
  return field_of(event, 'formerids') and #call('XRANGE', KEYS[1], entry_id, entry_id) == 0
end

-- Return an entry's fields by name, or nil if the entry is no longer in the stream. If the stream is unreadable, only
-- an ordered event fails, because its sequence number can't be checked. Any other event remains a duplicate.
local function read_entry(entry_id, ordered)
  local read = ordered and call or redis.pcall
  local entry = read('XRANGE', KEYS[1], entry_id, entry_id)[1]
  if not entry then
    return nil
  end
  local fields = {}
  for i = 1, #entry[2], 2 do
    fields[entry[2][i]] = entry[2][i + 1]
  end
  return fields
end

-- Return whether the entry has a different sequence number than the event with the same ID. If so, the original event
-- was undone by lost commits and has been recorded again.
local function is_undone_namesake(entry, event)
  return entry.zzolorigin and entry.sequence and tonumber(entry.sequence) ~= tonumber(event[3])
end

-- Return whether the entry has the event's ID but another channel, as when a handler records a direct event elsewhere.
local function is_in_other_channel(entry, event)
  -- Compare the IDs too, because resharding can give an entry ID to an unrelated event.
  return entry.id == field_of(event, 'id') and entry.subject ~= field_of(event, 'subject')
end

-- Return whether the channel's last sequence number shows that the event hasn't been added in order yet. That number
-- proves nothing after a lossy failover or during a repair.
local function is_ahead_of_channel(k, event)
  if recent_setback(shard[4], event[6]) or field_of(event, 'formerids') then
    return false
  end
  return tonumber(event[3]) > tonumber(call('GET', KEYS[k + 2]) or '0')
end

-- Return whether the event must be added even though it has a deduplication key, which points to entry_id.
local function is_new_again(k, entry_id, event, ordered)
  local mode = event[1]
  if mode == 'restore' and is_lost(entry_id, event) then
    return true
  end
  if is_needed_again(entry_id, event) then
    return true
  end
  if mode == 'once' or mode == 'replay' then
    return false
  end
  local entry = read_entry(entry_id, ordered)
  if not entry then
    -- The trimmed entry's channel is unknown. Risk repeating a direct event rather than losing a recorded one.
    return ordered and is_ahead_of_channel(k, event)
  end
  return is_in_other_channel(entry, event) or (ordered and is_undone_namesake(entry, event))
end

local NO_ORIGIN, UNKNOWN_ORIGIN = '-', '?'

-- Mark an origin as doubted because its event was rejected as PAST. An unknown origin never replaces a known one.
local function begin_doubt(key, back, origin, ms)
  if origin == UNKNOWN_ORIGIN and back.doubted ~= NO_ORIGIN then
    origin = back.doubted
  end
  if back.doubted ~= origin or back.others_confirmed then
    back.doubted = origin
    back.others_confirmed = false
    write_back(key, back, ms)
  end
end

-- Return whether this origin must use head mode. A rejection also affects other origins, because processes that share a
-- database learn its new origin at different times.
local function is_in_doubt(back, origin)
  return back.doubted == origin or (back.doubted ~= NO_ORIGIN and not back.others_confirmed)
end

-- Record that an origin has confirmed the channel's order. The doubted origin may be a different database, such as a
-- copy, so it stays doubted until it sends a confirmation itself.
local function end_doubt(back, origin)
  if back.doubted == origin then
    back.doubted = NO_ORIGIN
  end
  back.others_confirmed = back.doubted ~= NO_ORIGIN
  back.changed = true
end
