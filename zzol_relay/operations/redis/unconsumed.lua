-- Describe the entries of a shard that has no consumer group.
--
-- KEYS  1 the stream
--
-- Returns {number of entries, age of the oldest in ms, age of the newest}, or {} if the shard has a group or no entries.
local reply, info = redis.pcall('XINFO', 'STREAM', KEYS[1]), {}
for i = 1, #reply, 2 do
  info[reply[i]] = reply[i + 1]
end
if info['groups'] ~= 0 or not info['first-entry'] then
  return {}
end
local time = redis.call('TIME')
local now = time[1] * 1000 + math.floor(time[2] / 1000)
local function age(entry)
  return math.max(0, now - string.match(entry[1], '%d+'))
end
return {info['length'], age(info['first-entry']), age(info['last-entry'])}
