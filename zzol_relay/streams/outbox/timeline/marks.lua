#!lua flags=allow-oom
-- Store the mark of an origin, beside those of the others.
--
-- KEYS  1 a JSON object: by origin, the time of its mark and the mark
-- ARGV  1 the origin  2 its mark  3 how many marks to keep  4 milliseconds to keep the key

local is_valid, marks = pcall(cjson.decode, redis.call('GET', KEYS[1]) or '{}')
if not is_valid or type(marks) ~= 'table' then
  marks = {}
end
local now = redis.call('TIME')
marks[ARGV[1]] = {string.format('%.0f', now[1] * 1000 + math.floor(now[2] / 1000)), ARGV[2]}

local count, oldest = 0, nil
for origin, mark in pairs(marks) do
  count = count + 1
  if origin ~= ARGV[1] and (not oldest or tonumber(mark[1]) < tonumber(marks[oldest][1])) then
    oldest = origin
  end
end
if count > tonumber(ARGV[3]) then
  marks[oldest] = nil
end
return redis.call('SET', KEYS[1], cjson.encode(marks), 'PX', ARGV[4])
