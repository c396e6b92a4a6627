#!lua flags=allow-oom
-- Set after how long publishers trim a shard. They do not trim one that has a consumer group.
--
-- KEYS  1 the stream
--       2 hash of the shard (format, retention_ms)
-- ARGV  1 milliseconds, or 0 for never
--
-- Replies 1 if the shard has a consumer group, and otherwise 0. It leaves a shard alone that no publisher has set up.

-- include count_groups.lua
-- include formats.lua

local shard = redis.call('HMGET', KEYS[2], 'format', 'retention_ms')
local refusal = unknown_format(KEYS[2], shard[1])
if refusal then
  return refusal
end
local has_groups = redis.call('TYPE', KEYS[1]).ok == 'stream' and count_groups(KEYS[1]) > 0
local retention = has_groups and '0' or ARGV[1]
if shard[2] and shard[2] ~= retention then
  redis.call('HSET', KEYS[2], 'retention_ms', retention)
end
return has_groups and 1 or 0
