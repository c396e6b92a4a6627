#!lua flags=allow-oom
-- Begin a new epoch in a shard whose stream changes its number of shards, and give it its new contents in the same step.
--
-- KEYS  1 the stream
--       2 hash of the shard (epoch, cause, birth)
--       3 and more: pairs of a hash of a projection, and the hash that replaces it. Without that one, it is deleted.
-- ARGV  1 name of the new epoch
--       2 delete the entries below this id; '' only begins the epoch
--
-- The cause is "restart": readers doubt their positions, and nobody is alerted.
if ARGV[2] ~= '' then
  redis.call('XTRIM', KEYS[1], 'MINID', ARGV[2])
  -- Its channels have had events in other shards, so it is not complete from its start.
  redis.call('HSET', KEYS[2], 'birth', string.reverse(ARGV[1]))
end
for i = 3, #KEYS, 2 do
  if redis.call('TYPE', KEYS[i + 1]).ok == 'none' then
    redis.call('DEL', KEYS[i])
  else
    redis.call('RENAME', KEYS[i + 1], KEYS[i])
  end
end
redis.call('HSET', KEYS[2], 'epoch', ARGV[1], 'cause', ARGV[1] .. ' restart')
return 1
