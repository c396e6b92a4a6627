#!lua flags=allow-oom
-- Store how often pending entries were delivered.
--
-- KEYS  1 the stream
-- ARGV  1 group  2 member name  3 number of deliveries  4 and more: ids
--
-- It leaves out entries that were trimmed. XCLAIM would remove them from the pending list silently, and the next
-- member could not count them as lost.

for i = 4, #ARGV do
  local id = ARGV[i]
  if #redis.call('XRANGE', KEYS[1], id, id) > 0 then
    redis.call('XCLAIM', KEYS[1], ARGV[1], ARGV[2], 0, id, 'RETRYCOUNT', ARGV[3], 'JUSTID')
  end
end
