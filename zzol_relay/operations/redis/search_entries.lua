-- Search a range of a shard, from newer to older entries. Payloads stay in Redis, except that of an event sought by id.
--
-- KEYS  1 the stream
-- ARGV  1 the newest entry id to read, as XREVRANGE takes it
--       2 the oldest
--       3 how many entries to read
--       4 an event id, type, channel, key of a channel, correlation id or causation id; '' matches all
--
-- Replies with the id of the last entry that it read ('' if there are no more), and the entries that match.
local entries = redis.pcall('XREVRANGE', KEYS[1], ARGV[1], ARGV[2], 'COUNT', ARGV[3])
if entries.err then
  -- A key that is not a stream has no entries. The other shards can still be searched.
  return string.find(entries.err, 'WRONGTYPE') and {'', {}} or entries
end

local wanted = ARGV[4]
local searched = {id = true, type = true, subject = true, correlationid = true, causationid = true}
local found = {}
for _, entry in ipairs(entries) do
  local fields, matches, by_id, data = entry[2], wanted == '', false, nil
  for i = 1, #fields, 2 do
    local name, value = fields[i], fields[i + 1]
    if name == 'data' then
      data = i + 1
    elseif searched[name] and (value == wanted or (name == 'subject' and string.match(value, ':(.*)') == wanted)) then
      matches, by_id = true, by_id or name == 'id'
    end
  end
  if matches then
    if data and not by_id then
      fields[data] = 'null'
    end
    found[#found + 1] = entry
  end
end
return {#entries == tonumber(ARGV[3]) and entries[#entries][1] or '', found}
