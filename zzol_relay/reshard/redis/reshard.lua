#!lua flags=allow-oom
-- Replace the contents of a shard with its drafts, and begin a new epoch in the same step.
--
-- KEYS  1 the stream
--       2 hash of the shard
--       3 hash that says that the drafts are complete (plan, end, epoch)
--       4 draft of the stream
--       5 and more: pairs of a hash of a projection and its draft. Without a draft, the hash is deleted.
-- ARGV  1 the new number of shards
--       2 an id that no moved entry is above
--       3 '1' if the old shards were trimmed
--       4 and more: consumer groups, which have handled all moved entries
--
-- "end" is the id up to which the stream was copied, or '' if Redis has lost the copy. Then the stream stays.
-- Replies 0 if there are no drafts. The fields that it sets in the hash of the shard:
--   plan         shows that this shard is done
--   shards       the number of shards that its contents are sorted for
--   layout       the same, for processes without a database (see layout_notes.lua, also for layout_at and guesses)
--   moved        entries up to this id are history: live readers begin after it
--   moved_count  how many entries the stream had ever had at that id
--   moved_in     the new epoch, or '' if the stream stays. As long as that epoch lasts, no moved entry is lost.
--   ended        the last id of its former contents. A reader that had not come so far has missed entries.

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
  -- From programs that do not respect the pause.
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
  -- Fails if the stream has stayed and has the group.
  redis.pcall('XGROUP', 'CREATE', KEYS[1], ARGV[i], moved, 'ENTRIESREAD', count)
end
for _, entry in ipairs(late) do
  redis.call('XADD', KEYS[1], '*', unpack(entry[2]))
end
for i = 5, #KEYS, 2 do
  replace(KEYS[i], KEYS[i + 1])
end

-- Readers learn of the change from the new epoch. Only a guessed shard count that stays in use needs another one.
local time, guesses = redis.call('TIME'), cjson.decode(redis.call('HGET', KEYS[2], 'guesses') or '{}')
local now = time[1] * 1000 + math.floor(time[2] / 1000)
for guessed, ends in pairs(guesses) do
  guesses[guessed] = ends > now and ends or nil
end
redis.call('HSET', KEYS[2], 'layout_at', string.format('%.0f', now), 'guesses', cjson.encode(guesses))

local ms, number = string.match(moved, '^(%d+)-(%d+)$')
local lost_to = redis.call('HGET', KEYS[2], 'lost_to') or moved
lost_to = below(lost_to, moved) and moved or lost_to
-- The cause is "restart": readers recheck their positions, and nobody is alerted.
redis.call(
  'HSET', KEYS[2], 'epoch', epoch, 'cause', epoch .. ' restart', 'plan', plan, 'shards', ARGV[1], 'layout', ARGV[1],
  'moved', moved, 'moved_count', count, 'ended', ended, 'lost_to', lost_to,
  'moved_in', copied ~= '' and epoch or '',
  'trimmed_from', '0-0', 'trimmed_to', string.format('%s-%.0f', ms, number + 1)
)
redis.call('DEL', KEYS[3])
return 1
