#!lua flags=allow-oom
-- Drop the entries that both this process and its deployment count as old.
--
-- KEYS  1 the stream
--       2 hash of the shard (retention_ms)
-- ARGV  1 this process's retention in milliseconds
--
-- Replies how many. It drops nothing that a consumer group has not handled. If this user may not do what it takes,
-- and nothing shows that the deployment keeps more, it replies NOPERM, and the process trims with its next XADD.
-- It replies KEEPS_LONGER instead of a number if the shard has a longer retention than this process, and no group.

-- include count_groups.lua

local KEEPS_LONGER = -1

-- The time of the oldest entry that a group still needs. 0 if this user may not query that.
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

local own = tonumber(ARGV[1])
local of_shard = own
if redis.acl_check_cmd('HGET', KEYS[2], 'retention_ms') then
  of_shard = tonumber(redis.pcall('HGET', KEYS[2], 'retention_ms') or own) or 0
end
local has_groups = count_groups(KEYS[1]) > 0
local keeps_longer = not has_groups and (of_shard == 0 or of_shard > own)
if of_shard == 0 then
  return keeps_longer and KEEPS_LONGER or 0
end
local may_trim = redis.acl_check_cmd('TIME') and redis.acl_check_cmd('XTRIM', KEYS[1], 'MINID', '0')
if not may_trim then
  if has_groups or of_shard > own then
    return keeps_longer and KEEPS_LONGER or 0
  end
  return redis.error_reply('NOPERM this user may not run TIME or XTRIM')
end
local now = redis.call('TIME')
local horizon = now[1] * 1000 + math.floor(now[2] / 1000) - math.max(of_shard, own)
-- A relay with a database sets the shard's retention to 0 then. But this process may be the only one.
if has_groups then
  horizon = math.min(horizon, needed_from())
end
local dropped = redis.pcall('XTRIM', KEYS[1], 'MINID', '~', string.format('%.0f', math.max(0, horizon)))
return keeps_longer and KEEPS_LONGER or dropped
