#!lua
-- Add an entry, and drop the entries that both this process and its deployment count as old.
--
-- KEYS  1 the stream
--       2 hash of the shard (retention_ms)
-- ARGV  1 this process's retention in milliseconds
--       2 and more: the fields of the entry
--
-- Replies as XADD does. It drops nothing from a shard that has a consumer group.

local of_shard = tonumber(redis.pcall('HGET', KEYS[2], 'retention_ms') or ARGV[1]) or 0
local groups = of_shard > 0 and redis.pcall('XINFO', 'GROUPS', KEYS[1])
if not groups or groups.err or #groups > 0 then
  return redis.pcall('XADD', KEYS[1], '*', unpack(ARGV, 2))
end
local now = redis.call('TIME')
local horizon = now[1] * 1000 + math.floor(now[2] / 1000) - math.max(of_shard, tonumber(ARGV[1]))
return redis.pcall('XADD', KEYS[1], 'MINID', '~', string.format('%.0f', math.max(0, horizon)), '*', unpack(ARGV, 2))
