-- Update a UserTable (see user_table.py), and announce the directive that caused the change.
--
-- KEYS  1 the hubs' main table. Its name is the prefix of all other keys:
--         :<name>       hash: the record for each key. The field '' holds the mark (version ID) of the last change.
--         :<name>:ends  sorted set: the records. All have score 0, so they sort lexicographically, by expiry time.
--         :news         stream: the announcements
-- ARGV  1 the table's name
--       2 the maximum number of records
--       3 the mark of this change
--       4 the mode, which determines the remaining arguments:
--         'restore': 5 onward are records, each stored unless there is no space for it or the table has a newer one
--         'refuse' or 'evict' (what to do if the table is full): 5 key, 6 value, 7 expiry time, 8 directive,
--           and optionally 9 the time of the change, if it was made elsewhere. The change still replaces any record,
--           unless there is also 10. Then it is a copy, which leaves a newer record alone, and replaces a record of
--           the same change only if that expires before this time.
--           Only a block has 11, with an empty 10: the time of the last change that its writer knew. If the table has
--           a newer block that ends later, the change takes that end (see block_copies.py for the values).
--
-- A record is "<expiry in ms> <change time in microseconds> <key>\t<value>". An empty value is a tombstone.
-- 'restore' returns 1. The other modes return the record that won, or 0 if the table is full and refused the change.

-- include permissions.lua

local hash = KEYS[1] .. ':' .. ARGV[1]
local sorted = hash .. ':ends'
local news = KEYS[1] .. ':news'
local time = redis.call('TIME')
local micros = time[1] * 1000000 + time[2]
local now = math.floor(micros / 1000)

local function parse(record)
  local ends, at, key = string.match(record, '^(%d+) (%d+) ([^\t]*)')
  return tonumber(ends), tonumber(at), key
end

local function end_of_block(value, expiry)
  return value == '' and 0 or tonumber(string.match(value, '"ends":(%d+)')) or expiry
end

local function drop(record)
  require_permission('HDEL', hash, '')
  local _, _, key = parse(record)
  redis.call('ZREM', sorted, record)
  redis.call('HDEL', hash, key)
end

local function is_full()
  return redis.call('HLEN', hash) > tonumber(ARGV[2])
end

local function require_store_permissions(old)
  require_permission('HSET', hash, '', '')
  require_permission('ZADD', sorted, 0, '')
  require_permission('PEXPIRE', hash, 0)
  require_permission('PEXPIRE', sorted, 0)
  if old then
    require_permission('ZREM', sorted, '')
  end
end

local function store(key, record, old)
  require_store_permissions(old)
  redis.call('HSET', hash, key, record, '', ARGV[3])
  if old then
    redis.call('ZREM', sorted, old)
  end
  redis.call('ZADD', sorted, 0, record)
  local lifetime = string.format('%.0f', math.max(0, parse(redis.call('ZRANGE', sorted, -1, -1)[1]) - now) + 1000)
  redis.call('PEXPIRE', hash, lifetime)
  redis.call('PEXPIRE', sorted, lifetime)
end

for _, record in ipairs(redis.call('ZRANGE', sorted, '-', string.format('(%013.0f', now), 'BYLEX', 'LIMIT', 0, 100)) do
  drop(record)
end

if ARGV[4] == 'restore' then
  for i = 5, #ARGV do
    local ends, at, key = parse(ARGV[i])
    local old = redis.call('HGET', hash, key)
    if ends > now and ((old and select(2, parse(old)) < at) or (not old and not is_full())) then
      store(key, ARGV[i], old)
    end
  end
  return 1
end

local key, value, ends = ARGV[5], ARGV[6], tonumber(ARGV[7])
local old, before = redis.call('HGET', hash, key), redis.call('HGET', hash, '') or ''
micros = tonumber(ARGV[9]) or micros
if old then
  local old_ends, old_at = parse(old)
  local renew_before, known_at = tonumber(ARGV[10] or ''), tonumber(ARGV[11] or '')
  if renew_before and (old_at > micros or (old_at == micros and old_ends >= renew_before)) then
    return old
  end
  local old_value = string.match(old, '\t(.*)')
  if known_at and old_at > known_at and end_of_block(old_value, old_ends) > end_of_block(value, ends) then
    -- Keep its time too, or the longer block would outrank an unblock that has yet to commit.
    value, ends, micros = old_value, math.max(ends, old_ends), old_at
  end
  micros = math.max(micros, old_at + 1)
  -- Keep a tombstone at least as long as the record it replaces, so that no hub can restore that record.
  ends = value == '' and math.max(ends, old_ends) or ends
end
local record, mark = string.format('%013.0f %016.0f ', ends, micros) .. key .. '\t' .. value, ARGV[3]
require_permission('XADD', news, '*', '', '')
if old or not is_full() then
  store(key, record, old)
elseif value == '' then
  mark = before
elseif ARGV[4] == 'evict' then
  -- Don't evict a record unless the new one can take its place.
  require_store_permissions()
  drop(redis.call('ZRANGE', sorted, 0, 0)[1])
  store(key, record)
else
  return 0
end
redis.call('XADD', news, 'MAXLEN', '~', 20000, '*', 'order', ARGV[8],
  'table', ARGV[1], 'record', record, 'before', before, 'mark', mark)
return record
