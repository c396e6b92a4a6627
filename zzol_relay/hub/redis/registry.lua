-- Write a hub's heartbeat, joins and leaves to one member table, and remove the members of a dead hub.
--
-- KEYS  1 sorted set: the time at which each hub's heartbeat expires. Its name is the prefix of all other keys:
--         :versions           hash: the version of each hub's last write
--         :reports            hash: each hub's HubReport (main table only)
--         :layouts            sorted set: when each "<stream>:<shards>" layout was last reported (main table only)
--         :channels           sorted set: each channel's member count
--         :channel:<channel>  hash: the client info of the channel's members, by client ID
--         :hub:<hub>          hash: maps "<client> <channel>" to whether to announce that member's leave
--         :news               stream: the announcements
-- ARGV  1 the hub ID, or '' to only remove dead hubs
--       2 the heartbeat's lifetime in milliseconds, or 0 to sign off
--       3 the version of this write
--       4 the hub's report, or '' to keep the previous one
--       5 '1' to announce the leaves of the members in this write if the hub stops or dies
--       6 '1' to remove dead hubs
--       7 the hub's layouts, separated by spaces
--       8 onward, three per change: "<client> <channel>"; the client info, or '' for a leave; '1' to announce it
--
-- Returns {the hub's previous write version, 1 if there is more to remove, 1 if the hub's own heartbeat had expired}.
local alive, hub = KEYS[1], ARGV[1]
local time = redis.call('TIME')
local now = time[1] * 1000 + math.floor(time[2] / 1000)
local announced = false

local function change(owner, place, info, announce)
  local client, channel = string.match(place, '^(%S+) (.+)$')
  local members = alive .. ':channel:' .. channel
  local before = redis.call('HGET', members, client)
  local count = redis.call('HLEN', members)
  if before then
    count = count - 1
  end
  -- While a cluster slot is moving, the script ends at the first key that doesn't exist, even if the script itself has
  -- just emptied that key. So update the count before removing a member, and keep the place in the hub's hash during
  -- the whole change, which lets the hub's next resync finish it.
  if info ~= '' then
    redis.call('HSET', alive .. ':hub:' .. owner, place, ARGV[5])
    count = count + 1
  end
  if count == 0 then
    redis.call('ZREM', alive .. ':channels', channel)
  else
    redis.call('ZADD', alive .. ':channels', count, channel)
  end
  if info == '' then
    redis.call('HDEL', members, client)
    redis.call('HDEL', alive .. ':hub:' .. owner, place)
  else
    redis.call('HSET', members, client, info)
  end
  local what = (before and info == '' and 'leave') or (not before and info ~= '' and 'join')
  if what and announce == '1' then
    redis.call('XADD', alive .. ':news', 'MAXLEN', '~', 20000, '*', what, before or info, 'channel', channel)
    if not announced and string.sub(alive, -6) ~= '{hubs}' then
      -- There may be a thousand shards, so each keeps only the last minute of announcements.
      redis.call('XTRIM', alive .. ':news', 'MINID', '~', string.format('%.0f', now - 60000))
      redis.call('PEXPIRE', alive .. ':news', 60000)
    end
    announced = true
  end
end

-- Remove one batch of a hub's members, to avoid blocking Redis for long. Returns 1 if there may be more.
local function remove(dead)
  local piece = 500
  local places = redis.call('HRANDFIELD', alive .. ':hub:' .. dead, piece, 'WITHVALUES')
  -- If the hub is actually still alive, the missing version tells it to rewrite all of its members.
  redis.call('HDEL', alive .. ':versions', dead)
  redis.call('HDEL', alive .. ':reports', dead)
  for i = 1, #places, 2 do
    change(dead, places[i], '', places[i + 1])
  end
  if #places < 2 * piece then
    redis.call('ZREM', alive, dead)
    return 0
  end
  return 1
end

-- If the clock jumps forward, every hub looks dead. A hub whose own heartbeat has expired must therefore not remove the
-- others.
local expired = 0
for _, each in ipairs(redis.call('ZRANGE', alive, 0, string.format('(%.0f', now), 'BYSCORE')) do
  if each == hub then
    expired = 1
  end
end
local version = redis.call('HGET', alive .. ':versions', hub) or '0'
if hub ~= '' then
  redis.call('ZADD', alive, ARGV[2] == '0' and 0 or string.format('%.0f', now + ARGV[2]), hub)
  redis.call('HSET', alive .. ':versions', hub, ARGV[3])
end
if ARGV[4] ~= '' then
  redis.call('HSET', alive .. ':reports', hub, ARGV[4])
end
for layout in string.gmatch(ARGV[7], '%S+') do
  redis.call('ZADD', alive .. ':layouts', string.format('%.0f', now), layout)
end
for i = 8, #ARGV, 3 do
  change(hub, ARGV[i], ARGV[i + 1], ARGV[i + 2])
end

if ARGV[2] == '0' then
  return {version, remove(hub), expired}
end
-- Cap the expiry times. If the clock jumped back, a dead hub would otherwise look alive until the clock caught up.
local longest = string.format('%.0f', now + ARGV[2])
for _, other in ipairs(redis.call('ZRANGE', alive, '(' .. longest, '+inf', 'BYSCORE')) do
  redis.call('ZADD', alive, longest, other)
end
-- Hubs that have signed off can always be removed.
local horizon = ARGV[6] == '1' and expired == 0 and string.format('%.0f', now) or 0
local dead = redis.call('ZRANGE', alive, 0, horizon, 'BYSCORE', 'LIMIT', 0, 1)[1]
if dead then
  remove(dead)
end
return {version, #redis.call('ZRANGE', alive, 0, horizon, 'BYSCORE', 'LIMIT', 0, 1), expired}
