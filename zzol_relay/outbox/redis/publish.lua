-- Publish events to one shard, each once within the deduplication window, and in sequence order within its channel.
--
-- KEYS  1 the stream
--       2 the shard's hash (epoch, retention_ms, format, setback, closed). A setback is a lossy database failover.
--       and for each event:
--       1 the event's deduplication key
--       2 the channel's last sequence number (next and head modes), or an earlier replay's deduplication key
--       3 the replay's deduplication key (replay mode), or the channel's failover state, "back" (next and head modes).
--         In once mode, the deduplication key of the event's alias (a second ID), or key 1 again if it has none.
-- ARGV  for a single event:
--       1 mode: next, head, replay, restore, once or unordered (see Mode in outbox/ordering.py)
--       2 the epoch in which the sender checked the order and chose the shard (unused in restore and once modes)
--       3 the event's sequence number
--       4 the channel's expected last sequence number: an exact match in next mode, or a minimum in head mode.
--         In replay mode, 1 if that earlier replay must have been added, and otherwise 0.
--       5 TTL of the deduplication key, in milliseconds
--       6 TTL of the channel's last sequence number, in milliseconds
--       7 onward: the entry's field names and values, ending with the origin (if any) and then the data
--       for several events (packed, because each argument costs time in both the client and Redis):
--       1 a MessagePack list of the arguments above for each event, except its data
--       2 onward: each event's data
--
-- Each event's result is an error or one of these strings:
--   PUBLISHED <entry id>       the entry was added
--   DUPLICATE <entry id>       the event was already published
--   PAST <last sequence>       the channel has already reached this sequence number. The setback time follows, if any.
--   DEFERRED <last sequence>   the predecessor is missing, or may be an undone event
--   HELD                       the worker is listing the shard's undone entries
--   EPOCH <epoch>              the sender's epoch is stale, because of possible data loss or resharding
-- The reply is one result for a single event, or a list for several. An error doesn't stop later events.
--
-- Redis doesn't roll back failed scripts, so this one reads first, then adds the entry, then writes its other keys. If
-- XADD fails (no memory, wrong type), the event must not be remembered as published. The script checks its permission
-- to write the other keys first, because an entry without a deduplication key would be added again by every retry.

-- include formats.lua
-- include entry_states.lua
-- include channel_state.lua
-- include permissions.lua

local KEYS, call = KEYS, redis.call
local shard = call('HMGET', KEYS[2], 'epoch', 'retention_ms', 'format', 'setback', 'closed')
local refusal = unknown_format(KEYS[2], shard[3])
if refusal then
  return refusal
end
local retention = tonumber(shard[2] or '0')
local must_trim = retention > 0

-- is_new_again, UNKNOWN_ORIGIN and the *_doubt functions matter only after data loss, or if an event ID is reused.
-- include ./data_loss.lua

-- Check the order of an event in next or head mode. Return a rejection result if the event can't be added. Otherwise,
-- return nil and the channel's failover state, with "changed" set if the state must be saved along with the event.
local function check_order(k, event, origin)
  local sequence, before = tonumber(event[3]), tonumber(event[4])
  local is_proven = event[1] == 'head'
  local last = tonumber(call('GET', KEYS[k + 2]) or '0')
  local back = read_back(KEYS[k + 3])

  local setback = recent_setback(shard[4], event[6])
  if setback and back.valid_since ~= setback then
    back.valid_since = setback
    back.reused = math.max(back.reused, last)
    back.changed = true
    last = 0
  end

  if sequence <= last then
    -- Suppose Redis is at 5 and the database has reverted to 3. The new events 4 and 5 are rejected here, but the new 6
    -- would look like the next event. Doubt the origin so that 6 can't overtake them.
    begin_doubt(KEYS[k + 3], back, origin, event[6])
    return string.format('PAST %.0f', last) .. (shard[4] and ' ' .. shard[4] or '')
  end
  local is_doubted = is_in_doubt(back, origin)
  if last < before or (not is_proven and (last > before or is_doubted)) then
    return string.format('DEFERRED %.0f', last)
  end
  if is_doubted then
    end_doubt(back, origin)
  end
  return nil, back
end

-- Also flag the event as a replay, because readers that skip old sequence numbers make an exception for replays.
local function mark_as_reused(event)
  for _, word in ipairs({'reusedsequence', 'true', 'replay', '1'}) do
    table.insert(event, #event - 1, word)
  end
end

-- Publish one event, whose keys are KEYS[k + 1] to KEYS[k + 3].
local function publish(k, event)
  local mode = event[1]
  local ordered = mode == 'next' or mode == 'head'
  local replay = mode == 'replay'
  local origin = event[#event - 3] == 'zzolorigin' and event[#event - 2] or nil

  if mode ~= 'restore' and mode ~= 'once' then
    if shard[1] ~= event[2] then
      return 'EPOCH ' .. (shard[1] or '')
    end
    if origin and shard[5] == origin then
      return 'HELD'
    end
  end

  -- A replay is an intentional duplicate, so check the replay's own deduplication key instead of the event's. This
  -- way, each replay is still added only once.
  local seen = call('GET', KEYS[replay and k + 3 or k + 1])
  local has_alias = mode == 'once' and KEYS[k + 3] ~= KEYS[k + 1]
  if has_alias and not seen then
    seen = call('GET', KEYS[k + 3])
  end
  if seen and not is_new_again(k, seen, event, ordered) then
    return 'DUPLICATE ' .. seen
  end

  -- If the key has the wrong type, the earlier replay is at fault, and not this one.
  if replay and event[4] == '1' and type(redis.pcall('GET', KEYS[k + 2])) ~= 'string' then
    return 'DEFERRED 0'
  end

  local obstacle, back
  if ordered then
    obstacle, back = check_order(k, event, origin or UNKNOWN_ORIGIN)
    if obstacle then
      return obstacle
    end
    if tonumber(event[3]) <= back.reused then
      mark_as_reused(event)
    end
  end

  require_permission('SET', KEYS[k + 1], '')
  if ordered then
    require_permission('SET', KEYS[k + 2], '')
  end
  if replay or has_alias or (ordered and back.changed) then
    require_permission('SET', KEYS[k + 3], '')
  end

  local id
  if must_trim then
    local now = call('TIME')
    local horizon = string.format('%.0f', math.max(0, now[1] * 1000 + math.floor(now[2] / 1000) - retention))
    id = call('XADD', KEYS[1], 'MINID', '~', horizon, '*', unpack(event, 7))
    must_trim = false
  else
    id = call('XADD', KEYS[1], '*', unpack(event, 7))
  end

  call('SET', KEYS[k + 1], id, 'PX', event[5])
  if replay or has_alias then
    call('SET', KEYS[k + 3], id, 'PX', event[5])
  elseif ordered then
    call('SET', KEYS[k + 2], event[3], 'PX', event[6])
    if back.changed then
      write_back(KEYS[k + 3], back, event[6])
    end
  end
  return 'PUBLISHED ' .. id
end

if #KEYS == 5 then
  return publish(2, ARGV)
end

local results = {}
for n, event in ipairs(cmsgpack.unpack(ARGV[1])) do
  event[#event + 1] = ARGV[n + 1]
  local ok, result = pcall(publish, 3 * n - 1, event)
  results[n] = (ok or type(result) == 'table') and result or {err = result}
end
return results
