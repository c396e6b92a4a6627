#!lua flags=allow-oom
-- Remember entries that were deleted before a consumer group had handled them, so that "status" can report them.
--
-- The script must run even when Redis is out of memory, because that is when operators trim streams by hand.
--
-- KEYS  1 the group's deleted entries (sorted set of entry IDs, scored by their time in milliseconds)
-- ARGV  1 the set's TTL in milliseconds  2 onward: entry IDs
--
-- Returns the number of entries that weren't in the set yet.
local MAX_ENTRIES = 10000
local added = 0
for i = 2, #ARGV do
  added = added + redis.call('ZADD', KEYS[1], string.match(ARGV[i], '^%d+'), ARGV[i])
end
-- Every "status" reads the whole set, so keep only the oldest entries. They determine where the repair starts.
for _, id in ipairs(redis.call('ZRANGE', KEYS[1], MAX_ENTRIES, -1)) do
  redis.call('ZREM', KEYS[1], id)
end
redis.call('PEXPIRE', KEYS[1], ARGV[1])
return added
