-- The heartbeat of a hub in one table: record who has joined and left, and remove the members of a hub that has died.
-- Hubs of earlier releases write the main table too, so the form of its keys must stay.
--
-- KEYS  1 sorted set: until when each hub counts as alive. All other keys begin with its name:
--         :versions           hash: the number of each hub's last write
--         :reports            hash: each hub's figures (main table)
--         :layouts            sorted set: when a hub last named each "<stream>:<shards>" (main table)
--         :channels           sorted set: the number of members of each channel
--         :channel:<channel>  hash: who is in the channel, by client
--         :hub:<hub>          hash: "<client> <channel>" of a hub's members, and whether to announce their leave
--         :news               stream: the announcements
-- ARGV  1 the hub, or '' to only remove dead ones
--       2 milliseconds that it stays alive; 0 if it signs off
--       3 the number of this write
--       4 its figures, or '' to keep the last ones
--       5 '1' to announce the leave of these members if the hub stops or dies
--       6 '1' to remove dead hubs
--       7 its layouts, with spaces between them
--       8 and more, in threes: "<client> <channel>"; who it is, or '' if it has left; '1' to announce that
--
-- Replies {the number of the hub's write before this one, 1 if there is more to remove, 1 if it had looked dead}.
local alive, hub = KEYS[1], ARGV[1]
local time = redis.call('TIME')
local now = time[1] * 1000 + math.floor(time[2] / 1000)
local announced = false

local function change(owner, place, info, announce)
  local client, channel = string.match(place, '^(%S+) (.+)$')
  local members = alive .. ':channel:' .. channel
  local before = redis.call('HGET', members, client)
  if info == '' then
    redis.call('HDEL', members, client)
    redis.call('HDEL', alive .. ':hub:' .. owner, place)
  else
    redis.call('HSET', alive .. ':hub:' .. owner, place, ARGV[5])
    redis.call('HSET', members, client, info)
  end
  local count = redis.call('HLEN', members)
  if count == 0 then
    redis.call('ZREM', alive .. ':channels', channel)
  else
    redis.call('ZADD', alive .. ':channels', count, channel)
  end
  local what = (before and info == '' and 'leave') or (not before and info ~= '' and 'join')
  if what and announce == '1' then
    redis.call('XADD', alive .. ':news', 'MAXLEN', '~', 20000, '*', what, before or info, 'channel', channel)
    if not announced and string.sub(alive, -6) ~= '{hubs}' then
      -- There may be a thousand shards, so each keeps only the last minute.
      redis.call('XTRIM', alive .. ':news', 'MINID', '~', string.format('%.0f', now - 60000))
      redis.call('PEXPIRE', alive .. ':news', 60000)
    end
    announced = true
  end
end

-- In pieces, because Redis serves nobody else meanwhile. Returns 1 if there is more to remove.
local function remove(dead)
  local piece = 500
  local places = redis.call('HRANDFIELD', alive .. ':hub:' .. dead, piece, 'WITHVALUES')
  -- If the hub is alive after all, it notices by this that it must write all its members again.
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

-- If the clock was set forward, all hubs look dead, and this one too. It must not remove the others then.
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
-- If the clock was set back, a dead hub would count as alive for that long.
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
