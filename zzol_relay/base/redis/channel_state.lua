-- Functions for other scripts: a channel's state after a real or suspected lossy failover of the database. Stored names
-- call such a failover a "setback".
--
-- The field "setback" of the shard's hash is the time of the last setback. Last sequences from before it mean nothing.
-- The channel's key "back" has three words:
--   1 the setback since which the channel's last sequence is valid, or 0
--   2 the highest sequence that an undone event may have had, or 0
--   3 the origin whose events need the database to confirm their order, because one of them was refused; or "-".
--     "?" stands for a sender that did not know its origin yet.
-- After a refusal, the other origins need that confirmation too, until one of them has had it. Word 2 then gets a
-- leading zero ("others_confirmed"), because earlier releases cannot read a fourth word. If they drop the zero, that
-- costs one more confirmation.

-- Readers that skip old sequences remember them for long. So does this key.
local REUSED_MS = 30 * 24 * 3600 * 1000
-- A shard learns of a lossy failover a moment after its time.
local MARGIN_MS = 60000

local function read_back(key)
  local valid_since, reused, doubted = string.match(redis.call('GET', key) or '0 0 -', '^(%d+) (%d+) (%S+)$')
  local others_confirmed = string.find(reused, '^0%d') ~= nil
  return {valid_since = valid_since, reused = tonumber(reused), doubted = doubted, others_confirmed = others_confirmed}
end

local function write_back(key, back, ms)
  local kept = math.max(back.reused > 0 and REUSED_MS or 0, ms + MARGIN_MS)
  local zero = back.others_confirmed and '0' or ''
  local words = string.format('%s %s%.0f %s', back.valid_since, zero, back.reused, back.doubted)
  redis.call('SET', key, words, 'PX', string.format('%.0f', kept))
end

-- The time of the shard's last lossy failover, unless all last sequences from before it have expired. They last for
-- sequence_ms.
local function recent_setback(setback, sequence_ms)
  if not setback then
    return nil
  end
  local now = redis.call('TIME')
  return now[1] * 1000 - tonumber(setback) < sequence_ms + MARGIN_MS and setback or nil
end
