#!lua flags=no-writes
-- Find out whether this release can read a shard, and one of its entries.
--
-- KEYS  1 the stream
--       2 hash of the shard (format)
-- ARGV  1 id of the entry, or '' for the newest
--
-- Replies with the error FORMAT, or with 1. Keys of another type are ignored.

-- include formats.lua

local refusal = unknown_format(KEYS[2], redis.pcall('HGET', KEYS[2], 'format'))
if refusal or redis.call('TYPE', KEYS[1]).ok ~= 'stream' then
  return refusal or 1
end
local entry
if ARGV[1] ~= '' then
  entry = redis.call('XRANGE', KEYS[1], ARGV[1], ARGV[1])[1]
else
  -- Workers may not run XREVRANGE.
  local info = redis.pcall('XINFO', 'STREAM', KEYS[1])
  for i = 1, #info, 2 do
    entry = info[i] == 'last-entry' and info[i + 1] or entry
  end
end
local fields = entry and entry[2] or {}
for i = 1, #fields, 2 do
  if fields[i] == 'zzolformat' then
    refusal = unknown_format('the entry ' .. entry[1] .. ' of ' .. KEYS[1], fields[i + 1])
  end
end
return refusal or 1
