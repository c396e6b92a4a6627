-- Record that channels got no entry between two ids.
--
-- KEYS  one marker for each channel: "<epoch> <since> <until>"
-- ARGV  1 the epoch
--       2 until which entry the channels were quiet
--       3 seconds to keep the markers
--       4 and more: since which entry each channel was quiet
--
-- Entry ids are padded with zeros, so that they compare as strings. Markers that overlap are joined, because a server
-- that has just started knows less of the past than the one before it.
for i, key in ipairs(KEYS) do
  local since, last = ARGV[3 + i], ARGV[2]
  local epoch, old_since, old_last = string.match(redis.call('GET', key) or '', '^(%S+) (%S+) (%S+)$')
  if epoch == ARGV[1] and since <= old_last then
    if old_since < since or last < old_since then
      since = old_since
    end
    if last < old_last then
      last = old_last
    end
  end
  redis.call('SET', key, ARGV[1] .. ' ' .. since .. ' ' .. last, 'EX', ARGV[3])
end
return #KEYS
