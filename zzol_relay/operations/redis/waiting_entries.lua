-- Count the next few entries that a consumer group hasn't finished: first its pending ones, and then the unread ones.
--
-- KEYS  1 the stream
-- ARGV  1 the group name
--       2 the ID after which to continue
--       3 the consumer's types, as in ', paid, shipped, ', or '' for all types
--
-- Returns {the last ID counted ('' at the end), entries counted, those with one of the types, all unfinished entries}.

-- include entry_ids.lua

local PAGE = 50
local group = {}
for _, fields in ipairs(redis.pcall('XINFO', 'GROUPS', KEYS[1])) do
  if fields[2] == ARGV[1] then
    for i = 1, #fields, 2 do
      group[fields[i]] = fields[i + 1]
    end
  end
end
if not group['name'] then
  return {'', 0, 0, 0}
end

local entries, last = {}, ''
for _, pending in ipairs(redis.call('XPENDING', KEYS[1], ARGV[1], '(' .. ARGV[2], '+', PAGE)) do
  last = pending[1]
  entries[#entries + 1] = redis.call('XRANGE', KEYS[1], last, last)[1]
end
if last == '' then
  local read_to = group['last-delivered-id']
  entries = redis.call('XRANGE', KEYS[1], '(' .. (below(ARGV[2], read_to) and read_to or ARGV[2]), '+', 'COUNT', PAGE)
  last = #entries == PAGE and entries[PAGE][1] or ''
end

local wanted = 0
for _, entry in ipairs(entries) do
  local fields = entry[2]
  for i = 1, #fields, 2 do
    if fields[i] == 'type' and (ARGV[3] == '' or string.find(ARGV[3], ', ' .. fields[i + 1] .. ', ', 1, true)) then
      wanted = wanted + 1
    end
  end
end
return {last, #entries, wanted, group['pending'] + (group['lag'] or 0)}
