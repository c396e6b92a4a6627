-- The inbox of one hub: commands that have reached other hubs, for its clients without a WebSocket.
--
-- KEYS[1]  a hash. Each session has the bytes that wait for it. The field "version" counts the hub's writes.
-- KEYS[2]  a stream with the commands: session, data
-- ARGV[1]  what to do. Each part below names its further arguments and its reply.
--
-- Both keys expire unless the hub writes again. All numbers of bytes include ENTRY_COST.

local sessions, commands, action = KEYS[1], KEYS[2], ARGV[1]
local LIFETIME_MS = 15000
local ENTRY_COST = 1024

-- The hub: expected version ('' to replace all), new version, how many sessions are new, these, the ended ones.
-- Returns 0 if Redis does not have the expected version.
if action == 'write' then
    if ARGV[2] == '' then
        -- Not every user may run DEL.
        redis.call('PEXPIRE', sessions, 0)
    elseif redis.call('HGET', sessions, 'version') ~= ARGV[2] then
        return 0
    end
    redis.call('HSET', sessions, 'version', ARGV[3])
    redis.call('PEXPIRE', sessions, LIFETIME_MS)
    redis.call('PEXPIRE', commands, LIFETIME_MS)
    local last_new = 4 + tonumber(ARGV[4])
    for index = 5, last_new do
        redis.call('HSET', sessions, ARGV[index], 0)
    end
    for index = last_new + 1, #ARGV do
        redis.call('HDEL', sessions, ARGV[index])
    end
    return 1
end

-- The hub: the id of the last command that it has read. Removes the commands up to it, and frees their quota.
if action == 'remove' then
    local read = redis.call('XRANGE', commands, '-', ARGV[2])
    for _, entry in ipairs(read) do
        local session, data = entry[2][2], entry[2][4]
        local waiting = redis.call('HGET', sessions, session)
        if waiting then
            redis.call('HSET', sessions, session, math.max(0, waiting - #data - ENTRY_COST))
        end
    end
    if #read > 0 then
        local milliseconds, number = string.match(read[#read][1], '(%d+)-(%d+)')
        redis.call('XTRIM', commands, 'MINID', milliseconds .. '-' .. (number + 1))
    end
    return #read
end

-- Another hub, 'send' or 'ask': session, the bytes that may wait for it, and for 'send' the data.
-- Returns the value of an Outcome.
local waiting = redis.call('HGET', sessions, ARGV[2])
if not waiting then
    return redis.call('HGET', sessions, 'version') and 'no session' or 'no hub'
end
if tonumber(waiting) >= tonumber(ARGV[3]) then
    return 'full'
end
if action == 'send' then
    redis.call('XADD', commands, '*', 'session', ARGV[2], 'data', ARGV[4])
    redis.call('PEXPIRE', commands, LIFETIME_MS)
    redis.call('HSET', sessions, ARGV[2], waiting + #ARGV[4] + ENTRY_COST)
end
return 'accepted'
