#!lua flags=no-writes
-- Look through one page of a stream without sending its entries to the client.
--
-- KEYS  1 the stream
-- ARGV  1 first ID  2 last ID  3 page size
--
-- Returns {the number of entries, the last one's ID, {previous entry ID, event ID} for each republished entry}.
local entries = redis.call('XRANGE', KEYS[1], ARGV[1], ARGV[2], 'COUNT', ARGV[3])
local republished = {}
for _, entry in ipairs(entries) do
  local fields, event_id, previous = entry[2], nil, nil
  for i = 1, #fields, 2 do
    if fields[i] == 'id' then
      event_id = fields[i + 1]
    elseif fields[i] == 'restoredfrom' then
      previous = string.match(fields[i + 1], '^%d+%-%d+')
    end
  end
  if event_id and previous then
    republished[#republished + 1] = {previous, event_id}
  end
end
return {#entries, #entries > 0 and entries[#entries][1] or '', republished}
