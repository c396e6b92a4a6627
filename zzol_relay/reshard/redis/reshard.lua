#!lua flags=allow-oom
-- Atomically replace a shard's contents with its drafts (staging keys) and start a new epoch.
--
-- KEYS  1 the stream
--       2 the shard's hash
--       3 the hash that marks the drafts as complete (fields: plan, end, epoch)
--       4 the draft stream
--       5 onward: pairs of a projection hash and its draft. If the draft doesn't exist, the hash is deleted.
-- ARGV  1 the new shard count
--       2 an inclusive upper bound on the IDs of the moved entries
--       3 '1' if the old shards were trimmed
--       4 onward: the consumer groups to create, which have already handled all moved entries
--
-- "end" is the ID up to which the stream was copied. If Redis lost the copy, it is '' and the existing stream is kept.
-- Returns 0 if there are no drafts. Otherwise returns 1, after setting these fields in the shard's hash:
--   plan         marks this shard as installed
--   shards       the shard count that the contents are partitioned for
--   layout       the same count, for processes without a database (with layout_at and guesses; see layout_cache.lua)
--   moved        entries up to this ID are history, and live readers start after it
--   moved_count  the stream's entries-added counter at that ID
--   moved_in     the new epoch, or '' if the stream was kept. While that epoch lasts, no moved entry has been lost.
--   ended        the last ID of the old contents. A reader that hadn't reached it has missed entries.

-- include entry_ids.lua

local function exists(key)
  return redis.call('TYPE', key).ok ~= 'none'
end

local function replace(key, draft)
  if exists(draft) then
    redis.call('RENAME', draft, key)
  else
    redis.call('DEL', key)
  end
end

local function about(name)
  local reply = redis.call('XINFO', 'STREAM', KEYS[1])
  for i = 1, #reply, 2 do
    if reply[i] == name then
      return reply[i + 1]
    end
  end
end

local plan, copied, epoch = unpack(redis.call('HMGET', KEYS[3], 'plan', 'end', 'epoch'))
if not plan then
  return 0
end
local moved, ended, late = ARGV[2], exists(KEYS[1]) and about('last-generated-id') or '0-0', {}
if copied ~= '' then
  -- Preserve entries added after the copy by programs that ignore the pause.
  late, ended = redis.call('XRANGE', KEYS[1], '(' .. copied, '+'), copied
  replace(KEYS[1], KEYS[4])
end
if not exists(KEYS[1]) then
  redis.call('XGROUP', 'CREATE', KEYS[1], 'draft', '0', 'MKSTREAM')
  redis.call('XGROUP', 'DESTROY', KEYS[1], 'draft')
end
-- Readers compare this count with the length to find out whether entries were trimmed.
local count = math.max(about('entries-added'), about('length') + ARGV[3])
if not below(moved, about('last-generated-id')) then
  redis.call('XSETID', KEYS[1], moved, 'ENTRIESADDED', count)
end
for i = 4, #ARGV do
  -- Use pcall because the group may already exist if the stream was kept.
  if not redis.pcall('XGROUP', 'CREATE', KEYS[1], ARGV[i], moved, 'ENTRIESREAD', count).err then
    -- The group's tally (see shard_lease.lua) counts the replaced stream's entries, possibly at this very position.
    redis.call('DEL', KEYS[1] .. ':group:' .. ARGV[i] .. ':tally')
  end
end
for _, entry in ipairs(late) do
  redis.call('XADD', KEYS[1], '*', unpack(entry[2]))
end
for i = 5, #KEYS, 2 do
  replace(KEYS[i], KEYS[i + 1])
end

-- Drop expired shard count guesses (see layout_cache.lua). The new epoch already notifies readers, so only a guess that
-- is still in use needs to trigger another epoch.
local time, guesses = redis.call('TIME'), cjson.decode(redis.call('HGET', KEYS[2], 'guesses') or '{}')
local now = time[1] * 1000 + math.floor(time[2] / 1000)
for guessed, ends in pairs(guesses) do
  guesses[guessed] = ends > now and ends or nil
end
redis.call('HSET', KEYS[2], 'layout_at', string.format('%.0f', now), 'guesses', cjson.encode(guesses))

local ms, number = string.match(moved, '^(%d+)-(%d+)$')
local lost_to = redis.call('HGET', KEYS[2], 'lost_to') or moved
lost_to = below(lost_to, moved) and moved or lost_to
-- Record the cause as "restart", which makes readers recheck their positions without triggering an alert.
redis.call(
  'HSET', KEYS[2], 'epoch', epoch, 'cause', epoch .. ' restart', 'plan', plan, 'shards', ARGV[1], 'layout', ARGV[1],
  'moved', moved, 'moved_count', count, 'ended', ended, 'lost_to', lost_to,
  'moved_in', copied ~= '' and epoch or '',
  'trimmed_from', '0-0', 'trimmed_to', string.format('%s-%.0f', ms, number + 1)
)
redis.call('DEL', KEYS[3])
return 1
