-- Replace the snapshot of one shard of a projection, unless another process was faster or Redis has lost data.
--
-- KEYS  1 hash of the projection in this shard
--       2 hash of the shard (epoch)
-- ARGV  1 epoch of the new snapshot
--       2 header of the snapshot to replace, or ''
--       3 new header
--       4 new states
--
-- Replies 1 if it was replaced.
if redis.call('HGET', KEYS[2], 'epoch') == ARGV[1] and (redis.call('HGET', KEYS[1], 'header') or '') == ARGV[2] then
  redis.call('HSET', KEYS[1], 'header', ARGV[3], 'states', ARGV[4])
  return 1
end
return 0
