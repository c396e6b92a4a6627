#!lua flags=allow-oom
-- Read the epoch of a shard, and begin a new one if Redis has lost entries.
--
-- It also runs while Redis is full, because readers must go on.
--
-- KEYS  1 the stream
--       2 hash of the shard (epoch, birth, retention_ms, lost_to, survived)
-- ARGV  1 name for a new epoch
--       2 highest entry id that Redis is known to have acknowledged, or ''
--       3 retention in milliseconds, or '' to leave it as it is
--       4 epoch in which that entry was seen; leave it out if unknown
--
-- Replies {epoch, last entry id of the stream, verdict, survived}.
-- verdict  same    no new loss
--          new     the shard had no epoch: it is new, or Redis came back empty
--          behind  the stream ends before the acknowledged entry: Redis was restored from an older copy, or failed over
--                  to a replica that was behind
--          hole    the acknowledged entry is missing, although older entries are there (trimming starts with the oldest).
--                  So Redis lost it, and others have added entries since.
-- survived the last entry that is known to have survived the loss before this epoch; 0-0 if unknown
local function parse(id)
  local ms, number = string.match(id, '^(%d+)-(%d+)$')
  return tonumber(ms), tonumber(number)
end

local function below(a, b)
  local a_ms, a_number = parse(a)
  local b_ms, b_number = parse(b)
  return a_ms < b_ms or (a_ms == b_ms and a_number < b_number)
end

local function later(a, b)
  return below(a, b) and b or a
end

local last = '0-0'
if redis.call('TYPE', KEYS[1]).ok == 'stream' then
  local info = redis.call('XINFO', 'STREAM', KEYS[1])
  for i = 1, #info, 2 do
    if info[i] == 'last-generated-id' then
      last = info[i + 1]
    end
  end
end

local known, seen_in = ARGV[2], ARGV[4]
local shard = redis.call('HMGET', KEYS[2], 'epoch', 'lost_to', 'survived')
local epoch, lost_to, survived = shard[1], shard[2], shard[3] or '0-0'
local verdict = 'same'
if not epoch then
  verdict = 'new'
elseif known == '' or (seen_in and seen_in ~= epoch) or (not seen_in and lost_to and not below(lost_to, known)) then
  -- Each loss begins one epoch. The present epoch has announced everything that was lost before it.
  verdict = 'same'
elseif below(last, known) then
  verdict = 'behind'
elseif below(known, last)
  and #redis.call('XRANGE', KEYS[1], known, known) == 0
  and #redis.call('XRANGE', KEYS[1], '-', known, 'COUNT', 1) == 1
then
  verdict = 'hole'
end
-- Later epochs do not change it. So readers can tell an older copy of the shard from one that began empty.
redis.call('HSETNX', KEYS[2], 'birth', ARGV[1])
if verdict ~= 'same' then
  epoch = ARGV[1]
  -- Other processes may know later entries that were lost too. None of them is later than now.
  local now = redis.call('TIME')
  lost_to = string.format('%.0f-18446744073709551615', now[1] * 1000 + math.floor(now[2] / 1000))
  lost_to = later(lost_to, known == '' and last or later(last, known))
  survived = verdict == 'behind' and last or '0-0'
  redis.call('HSET', KEYS[2], 'epoch', epoch, 'lost_to', lost_to, 'survived', survived)
end
if ARGV[3] ~= '' and redis.call('HGET', KEYS[2], 'retention_ms') ~= ARGV[3] then
  redis.call('HSET', KEYS[2], 'retention_ms', ARGV[3])
end
return {epoch, last, verdict, survived}
