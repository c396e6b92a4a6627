-- Find out which entries a shard has, and what else it holds at the same moment. No data is sent.
--
-- KEYS  1 the stream
--       2 hash of the shard (epoch, lost_to, moved, moved_in, retention_ms, shards, trimmed_from, trimmed_to)
-- ARGV  1 the epoch that the caller expects, or ''
--       2 'describe' to describe the shard too, 'by-age' (see below), or ''
--       3 the stream's number of shards according to the database, or 0
--       4 and more: pairs of an entry id and the end of its event's id
--
-- Replies nil in another epoch. Else {letters, id of the newest entry, end of its event's id}, with a letter for each pair:
--   P  present
--   T  trimmed: nothing was lost since it was added or moved here, and the stream now begins behind it
--   O  older than the stream's first entry, but the shard may have lost entries since: trimmed or lost
--   A  absent, and trimming does not explain it
-- The description follows: the time, first id, last id, retention_ms, {group, oldest id it needs, ...} or nil, and
-- the number of shards that the last reshard has sorted the entries for, or 0.
--
-- Operators ask 'by-age', to learn whether a missing entry should be there. It is T if it has expired, and else A.

-- include entry_states.lua

local function by_name(reply)
  local found = {}
  for i = 1, #reply, 2 do
    found[reply[i]] = reply[i + 1]
  end
  return found
end

local shard = redis.call('HMGET', KEYS[2], 'epoch', 'lost_to', 'retention_ms', 'shards', 'moved_in')
if ARGV[1] ~= '' and shard[1] ~= ARGV[1] then
  return false
end
local has_expired = ARGV[2] == 'by-age' and expiry(KEYS[2])
local kind = redis.call('TYPE', KEYS[1]).ok
-- For the loss check, a key of another type is an error: the shard cannot be repaired yet.
local exists = kind == 'stream' or (kind ~= 'none' and not has_expired)
local info = exists and by_name(redis.call('XINFO', 'STREAM', KEYS[1])) or {}
local first, newest, last = info['first-entry'], info['last-entry'], info['last-generated-id'] or '0-0'
local was_trimmed = info['entries-added'] ~= info['length']
local lost_to = shard[2]
-- A reshard begins an epoch too, but loses nothing. A database from before the change still has the other
-- number of shards. Its rows name entries that were moved away, and these must not pass for trimmed.
local is_whole_since_move = shard[5] == shard[1] and shard[4] == ARGV[3]

local is_present = presence(KEYS[1], KEYS[2])
local letters = {}
for i = 4, #ARGV, 2 do
  local id, letter = ARGV[i], 'A'
  if first and is_present(id, ARGV[i + 1]) then
    letter = 'P'
  elseif has_expired then
    letter = has_expired(id) and 'T' or 'A'
  elseif was_trimmed and not below(last, id) and (not first or below(id, first[1])) then
    letter = (is_whole_since_move or (lost_to and below(lost_to, id))) and 'T' or 'O'
  end
  letters[#letters + 1] = letter
end
local reply = {table.concat(letters), newest and newest[1] or '', newest and mark_of(newest) or ''}
if ARGV[2] ~= 'describe' then
  return reply
end

local function groups()
  local found = {}
  for _, each in ipairs(exists and redis.call('XINFO', 'GROUPS', KEYS[1]) or {}) do
    local group = by_name(each)
    local ms, number = parse(group['last-delivered-id'])
    local needed = string.format('%.0f-%.0f', ms, number + 1)
    if group['pending'] > 0 then
      needed = redis.call('XPENDING', KEYS[1], group['name'])[2]
    elseif below(group['last-delivered-id'], last) then
      local unread = redis.call('XRANGE', KEYS[1], needed, '+', 'COUNT', 1)[1]
      needed = unread and unread[1] or needed
    end
    found[#found + 1] = group['name']
    found[#found + 1] = needed
  end
  return found
end

local now = redis.call('TIME')
-- A worker with the privileges of an earlier release may not ask for groups.
local allowed, found = pcall(groups)
reply[4] = string.format('%.0f', now[1] * 1000 + math.floor(now[2] / 1000))
reply[5], reply[6], reply[7], reply[8] = first and first[1] or '', last, shard[3] or '0', allowed and found
reply[9] = shard[4] or '0'
return reply
