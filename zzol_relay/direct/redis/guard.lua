-- The lock of a guard, and the marker of an effect that has succeeded.
--
-- KEYS  1 the lock
--       2 completion marker of the effect
-- ARGV  1 action
--         enter    replies DONE if the effect has succeeded before, BUSY if another caller holds the lock, else FIRST
--         renew    extend the lock
--         done     remember the effect and free the lock
--         release  free the lock
--       2 token of the caller
--       3 milliseconds that the lock lasts
--       4 milliseconds to remember the effect
--
-- renew, done and release reply HELD, or LOST if the lock had expired. They never touch the lock of another caller.
--
-- To free the lock, the script makes it empty and lets it expire. So a Redis user needs only GET and SET.
local action, token = ARGV[1], ARGV[2]
local holder = redis.call('GET', KEYS[1])

if action == 'enter' then
  if redis.call('GET', KEYS[2]) then
    return 'DONE'
  end
  -- If the token is ours, the reply to an earlier call was lost.
  if holder and holder ~= '' and holder ~= token then
    return 'BUSY'
  end
  redis.call('SET', KEYS[1], token, 'PX', ARGV[3])
  return 'FIRST'
end

if action == 'done' then
  -- The effect has happened, even if the lock was lost.
  redis.call('SET', KEYS[2], token, 'PX', ARGV[4])
end
if holder ~= token then
  return 'LOST'
end
if action == 'renew' then
  redis.call('SET', KEYS[1], token, 'PX', ARGV[3])
else
  redis.call('SET', KEYS[1], '', 'PX', 1)
end
return 'HELD'
