#!lua flags=allow-oom
-- Drop the entries that both this process and its deployment count as old.
--
-- KEYS  1 the stream
--       2 hash of the shard (retention_ms)
-- ARGV  1 this process's retention in milliseconds
--
-- Replies how many. It drops nothing that a consumer group has not handled.

-- include count_groups.lua

-- The time of the oldest entry that a group still needs. 0 if this user may not ask.
local function needed_from()
  local groups = redis.pcall('XINFO', 'GROUPS', KEYS[1])
  local oldest = groups.err and 0 or math.huge
  for _, reply in ipairs(groups) do
    local group = {}
    for i = 1, #reply, 2 do
      group[reply[i]] = reply[i + 1]
    end
    local id = group['last-delivered-id']
    if group['pending'] > 0 then
      id = redis.pcall('XPENDING', KEYS[1], group['name'])[2] or '0'
    end
    oldest = math.min(oldest, tonumber(string.match(id, '^%d+')))
  end
  return oldest
end

local of_shard = tonumber(redis.pcall('HGET', KEYS[2], 'retention_ms') or ARGV[1]) or 0
if of_shard == 0 then
  return 0
end
local now = redis.call('TIME')
local horizon = now[1] * 1000 + math.floor(now[2] / 1000) - math.max(of_shard, tonumber(ARGV[1]))
-- A relay with a database sets the shard's retention to 0 then. But this process may be the only one.
if count_groups(KEYS[1]) > 0 then
  horizon = math.min(horizon, needed_from())
end
return redis.pcall('XTRIM', KEYS[1], 'MINID', '~', string.format('%.0f', math.max(0, horizon)))
