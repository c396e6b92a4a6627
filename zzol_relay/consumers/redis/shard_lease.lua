#!lua flags=allow-oom
-- Decide which member of a consumer group may read a shard. Only one reads at a time, so that the entries of a channel
-- stay in order.
--
-- The script must run even when Redis is out of memory, because nothing can be trimmed unless consumers keep going.
--
-- KEYS  1 the stream
--       2 the shard lease, which identifies the member that is currently reading
--       3 the live members (sorted set of tokens, scored by expiry time in milliseconds)
--       4 the shard's metadata hash (birth, format)
--       5 the group's commit watermark (see consumers/data_loss/bookmark.py)
--       6 take, keep: the members whose database wasn't up within the last lease period (scored like 3)
--         ack: the delivery counts of entries that the stream no longer has (see store_deliveries.lua)
--         create, read, head, settle, oldest: the group's tally (see below)
-- ARGV  1 action  2 member token  3 lease number, counted by the member  4 onward: the action's arguments
--
-- create(group, start ID, time in ms or '', 1 if Redis has lost the group)
--   Create the group, positioned after that ID. Return the ID, or nil if the group exists. If a time is given, the ID $
--   means the end of the stream just before that time.
-- take(lease in ms, shard number, database connectivity)
--   Request a new lease. Return {ours, due, generation}.
-- keep(lease in ms, shard number, database connectivity, generation)
--   Renew this lease. Return {ours, due, generation}.
-- read(group, member name, count, generation, the deletions that the member has settled)
--   Return {1, new entries}, or {0} if the lease has ended. Return {2} and read nothing if unread entries may have been
--   removed from the stream, until the member has called settle. Deletions are written as "DELETED_TO REMOVED".
-- head(group)
--   Return a JSON object that compares the stream with the group's position (see StreamHead).
-- settle(group, generation, first unread ID, new tally)
--   Note that the member has dealt with the removed entries that head reported.
-- ack(group, generation, watermark, watermark TTL in ms, IDs...)
--   Acknowledge the entries and store the watermark, unless the generation has changed.
-- oldest(group)
--   Return {the lowest ID that the group still needs, the server time in ms, the generation}.
-- again(group, member name, first ID, count)
--   Make already-read entries pending again, starting at that ID. Return their IDs.
-- life()
--   Return the generation.
-- give()
--   Release this lease. Return {0}.
-- leave()
--   Release this lease and leave the group. Return {0}.
--
-- "ours" is 1 if the member may read now. "due" is 1 if the shard is assigned to the member. Shards are assigned to the
-- live members round-robin, in token order.
--
-- A member whose database is down leaves the live members if another one's database is up, and returns once it recovers
-- or nobody else is left. An outage that affects every member moves no shards, since a handover would gain nothing.
--
-- An expired lease can't be renewed even if the shard is free, because another member may have read entries and died in
-- the meantime. The member must take a new lease, and start by claiming those pending entries.
--
-- The generation changes when Redis is flushed, restarted or replaced. This invalidates the lease, even if a restored
-- copy of the data still contains it. An entry ID from another generation may be missing or refer to a different event.
--
-- The tally counts the stream's entries before the group's first unread ID, and the settled deletions after that ID. It
-- is valid only while the group is at the position stored with it. Redis's own "entries-read" is merely a fallback,
-- because it can be too low after a restart or a trim.

-- include entry_ids.lua
-- include formats.lua

local TALLY_TTL_MS = 30 * 24 * 3600 * 1000
local action, token = ARGV[1], ARGV[2]
local format, birth = unpack(redis.pcall('HMGET', KEYS[4], 'format', 'birth'))
local refusal = unknown_format(KEYS[4], format)
if refusal and action ~= 'give' and action ~= 'leave' then
  return refusal
end

local function end_before(ms)
  local last = '0-0'
  if redis.call('TYPE', KEYS[1]).ok ~= 'none' then
    local info = redis.call('XINFO', 'STREAM', KEYS[1])
    for i = 1, #info, 2 do
      if info[i] == 'last-generated-id' then
        last = info[i + 1]
      end
    end
  end
  local last_ms = tonumber(string.match(last, '^%d+'))
  local now = redis.call('TIME')
  -- IDs that are ahead of the clock don't show when their entries were added.
  if not ms or last_ms < ms or last_ms > now[1] * 1000 + now[2] / 1000 then
    return last
  end
  return string.format('%.0f-999999', ms - 1)
end

local about = redis.pcall('INFO', 'server')
local server = type(about) == 'string' and string.match(about, 'run_id:(%x+)') or ''
local generation = server .. ' ' .. (birth or '')

if action == 'life' then
  return generation
end

if action == 'ack' then
  if ARGV[5] ~= generation then
    return false
  end
  if ARGV[6] ~= '' then
    redis.call('SET', KEYS[5], ARGV[6], 'PX', ARGV[7])
  end
  if #ARGV > 7 and redis.call('TYPE', KEYS[6]).ok == 'hash' then
    redis.call('HDEL', KEYS[6], unpack(ARGV, 8))
  end
  return #ARGV > 7 and redis.call('XACK', KEYS[1], ARGV[4], unpack(ARGV, 8))
end

local function by_name(reply)
  local info = {}
  for i = 1, #reply, 2 do
    info[reply[i]] = reply[i + 1]
  end
  return info
end

local function last_read(name)
  for _, group in ipairs(redis.pcall('XINFO', 'GROUPS', KEYS[1])) do
    local info = by_name(group)
    if info['name'] == name then
      return info['last-delivered-id'], info['entries-read']
    end
  end
end

local function id_after(id)
  local ms, number = string.match(id, '^(%d+)-(%d+)$')
  return string.format('%s-%.0f', ms, number + 1)
end

local function read_head(name)
  local info = by_name(redis.pcall('XINFO', 'STREAM', KEYS[1]))
  local head = {last = info['last-generated-id'] or '0-0', added = info['entries-added'] or 0}
  head.position, head.entries_read = last_read(name)
  head.is_empty = not info['first-entry']
  head.lowest = head.is_empty and id_after(head.last) or info['first-entry'][1]
  head.removed = head.added - (info['length'] or 0)
  head.tally = redis.call('GET', KEYS[6]) or ''
  local position, count, unread, counted_in = string.match(head.tally, '^(%S+) (%d+) (%S+) (.*)$')
  if position and position == head.position then
    head.count, head.unread, head.is_current = tonumber(count), unread, counted_in == generation
  else
    head.unread = id_after(head.position or '0-0')
  end
  head.may_have_missed = head.removed > (head.count or 0) and below(head.unread, head.lowest)
  local deleted_to = info['max-deleted-entry-id'] or '0-0'
  head.deleted_to = below(deleted_to, head.lowest) and '' or deleted_to
  head.has_holes = head.deleted_to ~= '' and not below(deleted_to, head.unread)
  return head
end

local function store_tally(head, position, count, unread)
  local tally = string.format('%s %.0f %s %s', position, count, unread, generation)
  if tally ~= head.tally then
    redis.call('SET', KEYS[6], tally, 'PX', TALLY_TTL_MS)
  end
end

if action == 'create' then
  local start = ARGV[5] == '$' and end_before(tonumber(ARGV[6])) or ARGV[5]
  local reply = redis.pcall('XGROUP', 'CREATE', KEYS[1], ARGV[4], start, 'MKSTREAM')
  if reply.err then
    return not reply.err:find('BUSYGROUP') and reply
  end
  redis.call('DEL', KEYS[6])
  local head, is_new = read_head(ARGV[4]), ARGV[7] ~= '1'
  if is_new and not below(head.position, head.last) then
    store_tally(head, head.position, head.added, head.unread)
  elseif is_new and below(head.position, head.lowest) then
    store_tally(head, head.position, head.removed, head.lowest)
  end
  return start
end

if action == 'head' then
  local head, now = read_head(ARGV[4]), redis.call('TIME')
  local trimmed_to = redis.pcall('HGET', KEYS[4], 'trimmed_to')
  return cjson.encode({
    lowest = head.lowest,
    last = head.last,
    is_empty = head.is_empty,
    added = head.added,
    removed = head.removed,
    deleted_to = head.deleted_to,
    unread = head.unread,
    tally = head.count,
    entries_read = head.entries_read or nil,
    may_have_missed = head.may_have_missed or head.has_holes,
    has_holes = head.has_holes,
    may_be_own_trim = not head.is_empty and (trimmed_to == head.lowest or trimmed_to == head.unread),
    is_unbroken = head.is_current or false,
    now_ms = now[1] * 1000 + math.floor(now[2] / 1000),
  })
end

if action == 'settle' then
  local head = read_head(ARGV[4])
  if ARGV[5] == generation and head.position and not below(ARGV[6], head.unread) then
    store_tally(head, head.position, ARGV[7], ARGV[6])
  end
  return {0}
end

if action == 'oldest' or action == 'again' then
  local pending = redis.pcall('XPENDING', KEYS[1], ARGV[4])
  if pending.err then
    return pending
  end
  if action == 'oldest' then
    local now = redis.call('TIME')
    return {pending[2] or read_head(ARGV[4]).unread, now[1] * 1000 + math.floor(now[2] / 1000), generation}
  end
  local ids = {}
  for i, entry in ipairs(redis.call('XRANGE', KEYS[1], ARGV[6], (last_read(ARGV[4])), 'COUNT', ARGV[7])) do
    ids[i] = entry[1]
    -- XGROUP SETID would need an extra ACL permission, and would deliver these entries after those already pending.
    redis.call('XCLAIM', KEYS[1], ARGV[4], ARGV[5], 0, entry[1], 'RETRYCOUNT', 0, 'FORCE', 'JUSTID')
  end
  return ids
end

local lease = token .. ':' .. ARGV[3]
local holder = redis.call('GET', KEYS[2])

if action == 'read' then
  if holder ~= lease or ARGV[7] ~= generation then
    return {0}
  end
  local head = read_head(ARGV[4])
  local has_new_holes = head.has_holes and ARGV[8] ~= string.format('%s %.0f', head.deleted_to, head.removed)
  if head.position and (head.may_have_missed or has_new_holes) then
    return {2}
  end
  local reply = redis.call('XREADGROUP', 'GROUP', ARGV[4], ARGV[5], 'COUNT', ARGV[6], 'STREAMS', KEYS[1], '>')
  local entries = reply and reply[1][2] or {}
  local position = #entries > 0 and entries[#entries][1] or head.position
  local count = head.count
  if not below(position, head.last) then
    count = head.added
  elseif not below(head.lowest, head.unread) then
    count = head.removed + #entries
  elseif count then
    count = count + #entries
  end
  if count then
    store_tally(head, position, count, #entries > 0 and id_after(position) or head.unread)
  end
  return {1, entries}
end

if action == 'give' or action == 'leave' then
  if holder == lease then
    redis.call('DEL', KEYS[2])
  end
  if action == 'leave' then
    redis.call('ZREM', KEYS[3], token)
  end
  return {0}
end

local time = redis.call('TIME')
local now = time[1] * 1000 + math.floor(time[2] / 1000)
local expiries = by_name(redis.call('ZRANGE', KEYS[3], 0, -1, 'WITHSCORES'))
local previous = expiries[token]
local is_joining = not previous
expiries[token] = now + ARGV[4]
redis.call('ZADD', KEYS[3], expiries[token], token)
local living = {}
for member, score in pairs(expiries) do
  local expiry = tonumber(score)
  if expiry <= now then
    redis.call('ZREMRANGEBYSCORE', KEYS[3], '-inf', now)
  else
    living[#living + 1] = member
  end
  -- If the Redis clock was set back, dead members' leases would last that much longer, so shorten any lease that
  -- expires too far in the future. Live members will renew theirs.
  if expiry >= now + ARGV[4] + 60000 then
    redis.call('ZADD', KEYS[3], now + ARGV[4], member)
    if holder and holder:sub(1, #member + 1) == member .. ':' then
      redis.call('PEXPIRE', KEYS[2], ARGV[4])
    end
  end
end
-- The set lasts for two lease periods, so a lone member only has to extend it once in each period.
if is_joining or #living > 1 or math.floor(previous / ARGV[4]) ~= math.floor(expiries[token] / ARGV[4]) then
  redis.call('PEXPIRE', KEYS[3], ARGV[4] * 2)
end

local function has_online_member()
  local offline = {}
  for _, member in ipairs(redis.call('ZRANGE', KEYS[6], 0, -1)) do
    offline[member] = true
  end
  for _, member in ipairs(living) do
    if not offline[member] then
      return true
    end
  end
  return false
end

if ARGV[6] ~= 'up' then
  -- The mark outlasts the outage, so that the first member to recover doesn't get all the shards.
  redis.call('ZADD', KEYS[6], now + ARGV[4], token)
  redis.call('PEXPIRE', KEYS[6], ARGV[4] * 2)
  redis.call('ZREMRANGEBYSCORE', KEYS[6], '-inf', now)
end
local withdraws = ARGV[6] == 'down' and #living > 1 and (is_joining or has_online_member())
if withdraws then
  redis.call('ZREM', KEYS[3], token)
end
table.sort(living)
local due = not withdraws and living[ARGV[5] % #living + 1] == token
local ours = holder == lease and ARGV[7] == generation
if action == 'take' then
  -- This member may still hold its previous lease if the release never reached Redis.
  ours = ours or (holder and holder:sub(1, #token + 1) == token .. ':') or (not holder and due)
end
if ours then
  redis.call('SET', KEYS[2], lease, 'PX', ARGV[4])
end
return {ours and 1 or 0, due and 1 or 0, generation}
