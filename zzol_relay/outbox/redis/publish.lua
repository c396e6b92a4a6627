-- Publish events of one shard: each once within the deduplication window, and in sequence order within its channel.
--
-- KEYS  1 the stream
--       2 hash of the shard (epoch, retention_ms, format, setback, closed). A setback is a lossy database failover.
--       and for each event:
--       1 deduplication key of the event
--       2 last sequence of the channel (unused in the modes replay, restore, once and unordered)
--       3 in the mode replay, the replay's deduplication key; in the modes next and head, the channel's key "back"
-- ARGV  of a single event:
--       1 mode: next, head, replay, restore, once or unordered (see Mode in outbox/ordering.py)
--       2 epoch in which the order was proven and the shard was chosen (unused in the modes restore and once)
--       3 sequence of the event
--       4 the channel's last sequence must be this (mode next), or at least this (mode head)
--       5 milliseconds to remember the event's id
--       6 milliseconds to remember the channel's last sequence
--       7 and more: the fields of the entry, with the data last, and the origin before it if there is one
--       of several events, because both sides spend time on each argument:
--       1 a MessagePack list with these arguments of each event, except its data
--       2 and more: the data of each event
--
-- The result of an event is an error, or one string:
--   PUBLISHED <entry id>       the entry was added
--   DUPLICATE <entry id>       it was there already
--   PAST <last sequence>       the sequence is not above the channel's last one. The shard's setback follows, if any.
--   DEFERRED <last sequence>   the event before it is missing, or may be an undone one
--   HELD                       the worker is listing the shard's undone entries
--   EPOCH <epoch>              Redis may have lost data since, or the stream's number of shards changes
-- Replies with the result of a single event, or with a list of results. An error does not stop the events behind it.
--
-- Redis does not roll a script back. So this one reads first, then adds the entry, and then writes its other keys: if
-- XADD fails (no memory, wrong type), the event must not be remembered as published.

-- include formats.lua
-- include entry_states.lua
-- include channel_state.lua

local KEYS, call = KEYS, redis.call
local shard = call('HMGET', KEYS[2], 'epoch', 'retention_ms', 'format', 'setback', 'closed')
local refusal = unknown_format(KEYS[2], shard[3])
if refusal then
  return refusal
end
local retention = tonumber(shard[2] or '0')
local must_trim = retention > 0

-- is_new_again, UNKNOWN_ORIGIN and the functions on doubt matter only after Redis or the database has lost data.
-- include ./data_loss.lua

-- Returns why an event of the mode next or head cannot be added. Or returns nil and the channel's failover state, which
-- has "changed" set if it has to be written with the event.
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
    -- If Redis has 5 and the database has reverted to 3, the new 6 must not pass the new 4 and 5.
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

-- Readers that skip old sequences make an exception for replays.
local function mark_as_reused(event)
  for _, word in ipairs({'reusedsequence', 'true', 'replay', '1'}) do
    table.insert(event, #event - 1, word)
  end
end

-- The event's keys come behind KEYS[k].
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

  -- An operator replays an event on purpose, so its first publication does not count. But each replay happens only once.
  local seen = call('GET', KEYS[replay and k + 3 or k + 1])
  if seen and not is_new_again(seen, event, ordered) then
    return 'DUPLICATE ' .. seen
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

  local id
  if must_trim then
    local now = call('TIME')
    local horizon = string.format('%.0f', now[1] * 1000 + math.floor(now[2] / 1000) - retention)
    id = call('XADD', KEYS[1], 'MINID', '~', horizon, '*', unpack(event, 7))
    must_trim = false
  else
    id = call('XADD', KEYS[1], '*', unpack(event, 7))
  end

  call('SET', KEYS[k + 1], id, 'PX', event[5])
  if replay then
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
