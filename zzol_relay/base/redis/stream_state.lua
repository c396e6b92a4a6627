-- Describe a stream and its consumer groups. Calling XINFO STREAM directly would also transfer two entries' payloads.
--
-- KEYS  1 the stream
-- ARGV  1 optional: the only group whose age is needed
--
-- Returns {length, last entry ID, groups}, or {} if the stream doesn't exist. Each group is
-- {name, consumers, pending entries, lag (-1: unknown), age in ms of the oldest pending or unread entry (0: none)}.
local info = redis.pcall('XINFO', 'STREAM', KEYS[1])
if info.err then
  return {}
end
local function named(list)
  local found = {}
  for i = 1, #list, 2 do
    found[list[i]] = list[i + 1]
  end
  return found
end
local stream = named(info)
local time = redis.call('TIME')
local now = time[1] * 1000 + math.floor(time[2] / 1000)
local groups = {}
for _, raw in ipairs(redis.call('XINFO', 'GROUPS', KEYS[1])) do
  local group = named(raw)
  local oldest
  local needs_age = not ARGV[1] or ARGV[1] == group['name']
  if needs_age and group['pending'] > 0 then
    oldest = redis.call('XPENDING', KEYS[1], group['name'])[2]
  elseif needs_age then
    local unread = redis.call('XRANGE', KEYS[1], '(' .. group['last-delivered-id'], '+', 'COUNT', 1)[1]
    oldest = unread and unread[1]
  end
  local lag = group['lag']
  -- Redis 7.0 and 7.2 forget some of a group's reads in a restart or failover, and overstate its lag from then on.
  -- Redis also goes on counting unread entries after a trim has emptied the stream.
  if group['last-delivered-id'] == stream['last-generated-id'] or stream['length'] == 0 then
    lag = 0
  end
  groups[#groups + 1] = {
    group['name'], group['consumers'], group['pending'], type(lag) == 'number' and lag or -1,
    oldest and math.max(0, now - string.match(oldest, '%d+')) or 0,
  }
end
return {stream['length'], stream['last-generated-id'], groups}
