#!lua flags=allow-oom
-- Set the delivery count of unfinished entries.
--
-- KEYS  1 the stream
--       2 the counts of entries that the stream no longer has (hash by entry ID)
-- ARGV  1 group  2 member name  3 delivery count  4 onward: entry IDs
--
-- The pending list can't hold the count of a missing entry: XCLAIM would silently remove the entry from the list.

local TTL_MS = 30 * 24 * 3600 * 1000

for i = 4, #ARGV do
  local id = ARGV[i]
  if #redis.call('XRANGE', KEYS[1], id, id) > 0 then
    redis.call('XCLAIM', KEYS[1], ARGV[1], ARGV[2], 0, id, 'RETRYCOUNT', ARGV[3], 'JUSTID')
  else
    redis.call('HSET', KEYS[2], id, ARGV[3])
    redis.call('PEXPIRE', KEYS[2], TTL_MS)
  end
end
