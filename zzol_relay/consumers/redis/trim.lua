-- Delete entries that are older than the retention period and that every consumer group has handled.
--
-- KEYS  1 the stream
--       2 the shard's metadata hash (trimmed_from, trimmed_to, retention_ms)
-- ARGV  1 retention period in milliseconds
--       2 onward: pairs of group name and committed offset
--
-- Returns {number of deleted entries, the shard's retention_ms}. If retention_ms is above 0, publishers also trim the
-- shard, by age alone, whether or not the groups have handled the entries.
--
-- Redis deletes at most 10,000 entries per call, so call this repeatedly until nothing is deleted. The hash records the
-- trimmed range, so that entries missing from trimmed_from up to trimmed_to aren't mistaken for data loss.

-- include entry_ids.lua
-- include formats.lua
-- include permissions.lua

local function fields(reply)
  local found = {}
  for i = 1, #reply, 2 do
    found[reply[i]] = reply[i + 1]
  end
  return found
end

if redis.call('TYPE', KEYS[1]).ok == 'none' then
  return {0, 0}
end
local refusal = unknown_format(KEYS[2], redis.call('HGET', KEYS[2], 'format'))
if refusal then
  return refusal
end
local by_time = tonumber(redis.call('HGET', KEYS[2], 'retention_ms') or '0')
local now = redis.call('TIME')
local limit = string.format('%.0f-0', math.max(0, now[1] * 1000 + math.floor(now[2] / 1000) - ARGV[1]))
local bookmarks = fields({unpack(ARGV, 2)})
for _, reply in ipairs(redis.call('XINFO', 'GROUPS', KEYS[1])) do
  local group = fields(reply)
  local ms, number = parse(group['last-delivered-id'])
  -- If nothing is pending, the last delivered entry can be deleted too.
  local needed = string.format('%.0f-%.0f', ms, number + 1)
  if group['pending'] > 0 then
    needed = redis.call('XPENDING', KEYS[1], group['name'])[2]
  end
  -- Keep entries from the committed offset onward, even if acknowledged: the group will need them again if the database
  -- loses commits.
  local bookmark = bookmarks[group['name']]
  if bookmark and below(bookmark, needed) then
    needed = bookmark
  end
  if below(needed, limit) then
    limit = needed
  end
end

local first = redis.call('XRANGE', KEYS[1], '-', '+', 'COUNT', 1)
if #first == 0 or not below(first[1][1], limit) then
  return {0, by_time}
end
require_permission('HSETNX', KEYS[2], 'trimmed_from', '')
require_permission('HSET', KEYS[2], 'trimmed_to', '')
local dropped = redis.call('XTRIM', KEYS[1], 'MINID', '~', limit)
if dropped > 0 then
  local left = redis.call('XRANGE', KEYS[1], '-', '+', 'COUNT', 1)
  redis.call('HSETNX', KEYS[2], 'trimmed_from', first[1][1])
  redis.call('HSET', KEYS[2], 'trimmed_to', #left == 1 and left[1][1] or limit)
end
return {dropped, by_time}
