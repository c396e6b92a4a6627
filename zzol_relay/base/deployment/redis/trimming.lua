#!lua flags=allow-oom
-- Set after how long publishers trim a shard. They do not trim one that has a consumer group.
--
-- KEYS  1 the stream
--       2 hash of the shard (format, retention_ms, suspended_retention_ms)
-- ARGV  1 milliseconds, or 0 for never
--       2 the longest retention that the caller may shorten, or 0 for any
--
-- While the shard has a consumer group, retention_ms is 0, and suspended_retention_ms has the value to go back to.
-- Replies {1 if the shard has a consumer group or else 0, the retention that holds without a group}. It leaves a shard
-- alone that no publisher has set up.

-- include count_groups.lua
-- include formats.lua

local function duration(retention)
  return retention == '0' and math.huge or tonumber(retention) or 0
end

local shard = redis.call('HMGET', KEYS[2], 'format', 'retention_ms', 'suspended_retention_ms')
local refusal = unknown_format(KEYS[2], shard[1])
if refusal then
  return refusal
end
local has_groups = redis.call('TYPE', KEYS[1]).ok == 'stream' and count_groups(KEYS[1]) > 0
local retention = ARGV[1]
if shard[2] then
  local was_suspended = shard[3] or ''
  local present = shard[2] == '0' and was_suspended ~= '' and was_suspended or shard[2]
  if has_groups and shard[2] == '0' and not shard[3] then
    -- Stored format 13 has no suspended value, so this 0 is only due to the group.
    present = retention
  end
  if duration(present) > math.max(duration(retention), duration(ARGV[2])) then
    retention = present
  end
  local active = has_groups and '0' or retention
  local suspended = active ~= retention and retention or ''
  if active ~= shard[2] then
    redis.call('HSET', KEYS[2], 'retention_ms', active)
  end
  if suspended ~= was_suspended or (has_groups and not shard[3]) then
    redis.call('HSET', KEYS[2], 'suspended_retention_ms', suspended)
  end
end
return {has_groups and 1 or 0, retention}
