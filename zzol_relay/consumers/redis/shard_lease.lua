#!lua flags=allow-oom
-- Decide which member of a consumer group may read a shard. Only one reads at a time, so that the entries of a channel
-- stay in order.
--
-- It also runs while Redis is full: consumers must continue, or nothing can be trimmed.
--
-- KEYS  1 the stream
--       2 the member that reads now (a lease)
--       3 all living members (sorted set: token, end of its lease in milliseconds)
--       4 hash of the shard (birth, format)
--       5 the group's commit watermark (see consumers/data_loss/bookmark.py)
--       6 only for skip: hash of the skipped events (count, since: time of the oldest entry, type and version of the last)
-- ARGV  1 action  2 token of the member  3 number of this lease, counted by the member  4 and more: arguments
--         create group, id of the entry to begin after        create the group; replies that id, or nil if it exists
--         take   lease in ms, number of the shard             start a new lease; replies {ours, due, generation}
--         keep   the same, and the generation                 extend this lease; replies {ours, due, generation}
--         read   group, member name, count, generation        replies {1, entries}, or {0} if the lease has ended
--         ack    group, generation, watermark, its TTL in ms, acknowledge entries of this generation, and store the
--                ids                                          watermark
--         skip   as ack, and before the ids: milliseconds     the same for events of a newer version, and count them
--                to keep the count, type, version
--         oldest group                                        replies {the oldest entry that it needs, the time}
--         again  group, member name, id, count                make entries that it has read pending again, from that
--                                                             id on; replies their ids
--         life                                                replies the generation
--         give                                                end this lease; replies {0}
--         leave                                               end this lease and the membership; replies {0}
--
-- ours: 1 if the member may read now. due: 1 if it is the member that should read this shard. Each member gets its share
-- of the shards, by the order of their tokens.
--
-- A lease that has ended cannot be extended, even if nobody else has taken one since: another member may have read
-- entries and died. The next lease begins with these pending entries.
--
-- The generation changes when Redis is emptied, restarted or replaced. It ends the lease, which an older copy may still
-- have. An entry id of another generation may be missing, or may belong to another event.

-- include formats.lua

local action, token = ARGV[1], ARGV[2]
local refusal = unknown_format(KEYS[4], redis.pcall('HGET', KEYS[4], 'format'))
if refusal and action ~= 'give' and action ~= 'leave' then
  return refusal
end
local lease = token .. ':' .. ARGV[3]
local holder = redis.call('GET', KEYS[2])

if action == 'create' then
  local reply = redis.pcall('XGROUP', 'CREATE', KEYS[1], ARGV[4], ARGV[5], 'MKSTREAM')
  if reply.err then
    return not reply.err:find('BUSYGROUP') and reply
  end
  local info = redis.call('XINFO', 'STREAM', KEYS[1])
  for i = 1, #info, 2 do
    if info[i] == 'last-generated-id' and ARGV[5] == '$' then
      return info[i + 1]
    end
  end
  return ARGV[5]
end

local about, birth = redis.pcall('INFO', 'server'), redis.pcall('HGET', KEYS[4], 'birth')
local server = type(about) == 'string' and string.match(about, 'run_id:(%x+)') or ''
local generation = server .. ' ' .. (type(birth) == 'string' and birth or '')

if action == 'life' then
  return generation
end

local function count_skipped(acknowledged)
  local known = redis.call('HMGET', KEYS[6], 'count', 'since')
  local since = tonumber(known[2]) or math.huge
  for i = 11, #ARGV do
    since = math.min(since, tonumber(string.match(ARGV[i], '^%d+')))
  end
  local count = (tonumber(known[1]) or 0) + acknowledged
  redis.call('HSET', KEYS[6], 'count', count, 'since', string.format('%.0f', since), 'type', ARGV[9], 'version', ARGV[10])
  redis.call('PEXPIRE', KEYS[6], ARGV[8])
end

if action == 'ack' or action == 'skip' then
  if ARGV[5] ~= generation then
    return false
  end
  if ARGV[6] ~= '' then
    redis.call('SET', KEYS[5], ARGV[6], 'PX', ARGV[7])
  end
  if action == 'ack' then
    return #ARGV > 7 and redis.call('XACK', KEYS[1], ARGV[4], unpack(ARGV, 8))
  end
  -- XACK counts only entries that were still pending, so a repeat adds nothing.
  local acknowledged = redis.call('XACK', KEYS[1], ARGV[4], unpack(ARGV, 11))
  if acknowledged > 0 then
    -- A count that cannot be written must not stop the consumer.
    pcall(count_skipped, acknowledged)
  end
  return acknowledged
end

local function last_read(name)
  for _, group in ipairs(redis.call('XINFO', 'GROUPS', KEYS[1])) do
    local info = {}
    for i = 1, #group, 2 do
      info[group[i]] = group[i + 1]
    end
    if info['name'] == name then
      return info['last-delivered-id']
    end
  end
end

if action == 'oldest' or action == 'again' then
  local pending = redis.pcall('XPENDING', KEYS[1], ARGV[4])
  if pending.err then
    return pending
  end
  if action == 'oldest' then
    local ms, number = string.match(last_read(ARGV[4]), '^(%d+)-(%d+)$')
    local now = redis.call('TIME')
    return {pending[2] or string.format('%s-%.0f', ms, number + 1), now[1] * 1000 + math.floor(now[2] / 1000)}
  end
  local ids = {}
  for i, entry in ipairs(redis.call('XRANGE', KEYS[1], ARGV[6], last_read(ARGV[4]), 'COUNT', ARGV[7])) do
    ids[i] = entry[1]
    -- XGROUP SETID would need another privilege, and would put them behind the entries that are pending.
    redis.call('XCLAIM', KEYS[1], ARGV[4], ARGV[5], 0, entry[1], 'RETRYCOUNT', 0, 'FORCE', 'JUSTID')
  end
  return ids
end

if action == 'read' then
  if holder ~= lease or ARGV[7] ~= generation then
    return {0}
  end
  local reply = redis.call('XREADGROUP', 'GROUP', ARGV[4], ARGV[5], 'COUNT', ARGV[6], 'STREAMS', KEYS[1], '>')
  return {1, reply and reply[1][2] or {}}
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
redis.call('ZADD', KEYS[3], now + ARGV[4], token)
redis.call('PEXPIRE', KEYS[3], ARGV[4] * 2)
redis.call('ZREMRANGEBYSCORE', KEYS[3], '-inf', now)
-- If Redis's clock was set back, the leases of dead members would last that much longer. Living ones renew theirs.
for _, member in ipairs(redis.call('ZRANGE', KEYS[3], now + ARGV[4] + 60000, '+inf', 'BYSCORE')) do
  redis.call('ZADD', KEYS[3], now + ARGV[4], member)
  if holder and holder:sub(1, #member + 1) == member .. ':' then
    redis.call('PEXPIRE', KEYS[2], ARGV[4])
  end
end
local living = redis.call('ZRANGE', KEYS[3], 0, -1)
table.sort(living)
local due = living[ARGV[5] % #living + 1] == token
local ours = holder == lease and ARGV[6] == generation
if action == 'take' then
  -- We may still hold an earlier lease, if Redis did not get our message that it ended.
  ours = ours or (holder and holder:sub(1, #token + 1) == token .. ':') or (not holder and due)
end
if ours then
  redis.call('SET', KEYS[2], lease, 'PX', ARGV[4])
end
return {ours and 1 or 0, due and 1 or 0, generation}
