#!lua flags=allow-oom
-- Read the epoch of a shard, and begin a new one if Redis has lost entries or may have.
--
-- KEYS  1 the stream
--       2 hash of the shard (format, epoch, cause, birth, earlier, server, lost_to, moved, retention_ms, undone_in)
-- ARGV  1 name for a new epoch
--       2 an entry that Redis is known to have had, or ''
--       3 epoch in which that entry was seen, or ''
--       4 the least retention in milliseconds, or '' to leave it as it is. 0 is for ever.
--       5 retention for a shard that has none, or ''
--
-- Replies {epoch, last entry id of the stream, cause}. The cause says why this epoch began:
--   new      the shard had no epoch: it is new, or Redis came back empty
--   behind   the stream ends before the known entry: Redis was restored from an older copy, or failed over to a
--            replica that was behind
--   hole     the known entry is missing, and trimming does not explain it. Others have added entries since.
--   restart  another process of Redis holds the shard now. It may lack entries that nobody has read.
--   undone   Redis has lost nothing, but the database has lost the commits of some entries
--   other    a process of an earlier release began it
-- If the known entry is gone, the cause is "behind" or "hole" even if the epoch began as "restart".
-- It replies with the error FORMAT, and changes nothing, if this release does not know the shard's format.

-- include entry_ids.lua
-- include formats.lua

local format = redis.call('HGET', KEYS[2], 'format')
local refusal = unknown_format(KEYS[2], format)
if refusal then
  return refusal
end

local function later(a, b)
  return below(a, b) and b or a
end

local info = {}
if redis.call('TYPE', KEYS[1]).ok == 'stream' then
  local reply = redis.call('XINFO', 'STREAM', KEYS[1])
  for i = 1, #reply, 2 do
    info[reply[i]] = reply[i + 1]
  end
end
local last, first = info['last-generated-id'] or '0-0', info['first-entry']

local known, gone = ARGV[2] ~= '' and ARGV[2] or '0-0', nil
if not below(redis.call('HGET', KEYS[2], 'moved') or '0-0', known) then
  -- The entry is from before a change of shards, so it may be in another shard now.
  gone = nil
elseif below(last, known) then
  gone = 'behind'
elseif below(known, last) and #redis.call('XRANGE', KEYS[1], known, known) == 0 then
  -- Trimming starts with the oldest entry.
  gone = (info['entries-added'] == info['length'] or (first and below(first[1], known))) and 'hole' or nil
end

-- A copy brings its old epoch back, and nothing in it shows what came later. But the id of the process is new.
local about = redis.pcall('INFO', 'server')
local server = type(about) == 'string' and string.match(about, 'run_id:(%x+)')

local shard = redis.call('HMGET', KEYS[2], 'epoch', 'cause', 'server', 'lost_to', 'retention_ms', 'undone_in')
local epoch, lost_to = shard[1], shard[4] or '0-0'
local begins = nil
if not epoch then
  begins = 'new'
elseif gone and (ARGV[3] == epoch or below(lost_to, known)) then
  -- Each loss begins one epoch. The present one has announced all that was lost before it began.
  begins = gone
elseif server and shard[3] and server ~= shard[3] then
  begins = 'restart'
end

-- Later epochs do not change it. So readers can tell an older copy of the shard from one that began empty.
redis.call('HSETNX', KEYS[2], 'birth', ARGV[1])
if not format then
  redis.call('HSET', KEYS[2], 'format', FORMAT)
end
local cause = begins
if begins then
  epoch = ARGV[1]
  -- Other processes may know later entries that were lost too. None of them is later than now.
  local now = redis.call('TIME')
  lost_to = string.format('%.0f-18446744073709551615', now[1] * 1000 + math.floor(now[2] / 1000))
  lost_to = later(lost_to, later(last, known))
  redis.call('HSET', KEYS[2], 'epoch', epoch, 'cause', epoch .. ' ' .. begins, 'lost_to', lost_to)
else
  local of, noted = string.match(shard[2] or '', '^(%S+) (%S+)$')
  cause = of == epoch and noted or 'other'
  if shard[6] == epoch then
    cause = 'undone'
  end
end
-- An emptied Redis looks new. A caller that knows an earlier epoch shows that it is not.
if ARGV[3] ~= '' and ARGV[3] ~= epoch then
  redis.call('HSETNX', KEYS[2], 'earlier', ARGV[3])
end
if server and server ~= shard[3] then
  redis.call('HSET', KEYS[2], 'server', server)
end
local retention = ARGV[4] ~= '' and ARGV[4] or shard[5] or ARGV[5]
local present = tonumber(shard[5] or '')
if present and retention ~= '0' and (present == 0 or present > tonumber(retention)) then
  retention = shard[5]
end
if retention ~= '' and retention ~= shard[5] then
  redis.call('HSET', KEYS[2], 'retention_ms', retention)
end
return {epoch, last, cause ~= 'new' and gone or cause}
