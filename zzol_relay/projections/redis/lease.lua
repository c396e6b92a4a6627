#!lua flags=allow-oom
-- Take or renew the lease on one shard of a projection, and read its snapshot's header.
--
-- It also runs while Redis is full: projections must go on.
--
-- KEYS  1 hash of the projection in this shard (format, snapshot, notes, state:<key>, owner, used, ends)
-- ARGV  1 name of the process
--       2 '1' if the process needs the shard itself. It then takes the lease from an owner that does not.
--       3 milliseconds for which the lease lasts; 0 gives it up
--
-- Replies {1 if the process is the owner, Unix milliseconds, header of the snapshot or ''}.

-- include formats.lua

local refusal = unknown_format(KEYS[1], redis.call('HGET', KEYS[1], 'format'))
if refusal then
  return refusal
end
local time = redis.call('TIME')
local now = time[1] * 1000 + math.floor(time[2] / 1000)
local owner, used, ends, header = unpack(redis.call('HMGET', KEYS[1], 'owner', 'used', 'ends', 'snapshot'))
-- A lease that ends far in the future is from before Redis's clock was set back.
local ended = not owner or tonumber(ends) <= now or tonumber(ends) > now + ARGV[3] + 10000
local mine = ended or owner == ARGV[1] or (ARGV[2] == '1' and used ~= '1')
if mine then
  redis.call('HSET', KEYS[1], 'owner', ARGV[1], 'used', ARGV[2], 'ends', string.format('%.0f', now + ARGV[3]))
end
return {mine and 1 or 0, now, header or ''}
