#!lua flags=allow-oom
-- Remember deleted entries that a consumer group could neither handle nor fetch, so that "status" can report them.
--
-- The script must run even when Redis is out of memory, because that is when operators trim streams by hand.
--
-- KEYS  1 the group's deleted entries (sorted set of entry IDs, scored by their time in milliseconds)
-- ARGV  1 the set's TTL in milliseconds  2 onward: entry IDs, each optionally followed by a space and the number of
--       entries that it stands for
--
-- Returns the number of entries that weren't in the set yet.
local MAX_ENTRIES = 10000
local added = 0
for i = 2, #ARGV do
  added = added + redis.call('ZADD', KEYS[1], string.match(ARGV[i], '^%d+'), ARGV[i])
end
-- Every "status" reads the whole set, so keep only the oldest entries.
for _, id in ipairs(redis.call('ZRANGE', KEYS[1], MAX_ENTRIES, -1)) do
  redis.call('ZREM', KEYS[1], id)
end
redis.call('PEXPIRE', KEYS[1], ARGV[1])
return added
