-- The part of publish.lua for when Redis has lost entries, or the database has lost commits.
-- It uses that script's KEYS, call and shard, and its other includes. An "event" is the list of one event's arguments.
--
-- Whether this entry of the event is gone without having been trimmed, for example because somebody has deleted it.
local function is_lost(entry_id, event)
  for i = 7, #event, 2 do
    if event[i] == 'id' then
      return is_gone_early(KEYS[1], KEYS[2], entry_id, event[i + 1])
    end
  end
end

-- Whether a repair sends the event because this entry was trimmed before a lossy failover. Its consumers need it again.
local function is_needed_again(entry_id, event)
  local setback = recent_setback(shard[4], event[6])
  if not setback or parse(entry_id) > tonumber(setback) then
    return false
  end
  for i = 7, #event, 2 do
    if event[i] == 'formerids' then
      return #call('XRANGE', KEYS[1], entry_id, entry_id) == 0
    end
  end
end

-- Whether this entry has the event's id, but another sequence: it was undone, and the event was recorded again.
local function is_undone_namesake(entry_id, event)
  local entry = call('XRANGE', KEYS[1], entry_id, entry_id)[1]
  local fields = {}
  for i = 1, entry and #entry[2] or 0, 2 do
    fields[entry[2][i]] = entry[2][i + 1]
  end
  return fields.zzolorigin and fields.sequence and tonumber(fields.sequence) ~= tonumber(event[3])
end

-- Whether an event that Redis remembers as this entry has to be added anyway.
local function is_new_again(entry_id, event, ordered)
  if event[1] == 'restore' and is_lost(entry_id, event) then
    return true
  end
  return is_needed_again(entry_id, event) or (ordered and is_undone_namesake(entry_id, event))
end

local NO_ORIGIN, UNKNOWN_ORIGIN = '-', '?'

-- Note that an event of this origin was refused. A sender that does not know its origin replaces no other.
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

-- A refusal concerns the other origins too, because the senders of one database learn its new origin at different times.
local function is_in_doubt(back, origin)
  return back.doubted == origin or (back.doubted ~= NO_ORIGIN and not back.others_confirmed)
end

-- The refused origin may be another database, such as a copy. So only its own proof ends the doubt about it.
local function end_doubt(back, origin)
  if back.doubted == origin then
    back.doubted = NO_ORIGIN
  end
  back.others_confirmed = back.doubted ~= NO_ORIGIN
  back.changed = true
end
