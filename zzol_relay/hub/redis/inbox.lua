-- A hub's inbox, which holds commands from its non-WebSocket clients that arrived at other hubs.
--
-- KEYS[1]  hash: the number of bytes queued for each session. The "version" field counts the owning hub's writes.
-- KEYS[2]  stream: the commands, with the fields "session" and "data"
-- ARGV[1]  the action. Each action's remaining arguments are described below.
--
-- Both keys expire unless the owning hub keeps writing. All byte counts include ENTRY_COST per command.

-- include permissions.lua

local sessions, commands, action = KEYS[1], KEYS[2], ARGV[1]
local LIFETIME_MS = 15000
local ENTRY_COST = 1024

-- 'write' (called by the owning hub): update the session list. The arguments are the expected version ('' to replace
-- the whole list), the new version, the number of new sessions, the new sessions, and the ended sessions.
-- Returns 0 if the stored version isn't the expected one.
if action == 'write' then
    if ARGV[2] == '' then
        -- Delete the key with PEXPIRE, because the Redis user may lack permission to run DEL.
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

-- 'remove' (called by the owning hub): delete the commands that the hub has read, and release their quota.
-- The arguments are the ID, session and data of the last command read.
if action == 'remove' then
    local read = redis.call('XRANGE', commands, '-', ARGV[2])
    local last = read[#read]
    -- After a failover, Redis may assign the same or lower IDs to new commands, which the hub hasn't read.
    if not last or last[1] ~= ARGV[2] or last[2][2] ~= ARGV[3] or last[2][4] ~= ARGV[4] then
        return 0
    end
    for _, entry in ipairs(read) do
        local session, data = entry[2][2], entry[2][4]
        local waiting = redis.call('HGET', sessions, session)
        if waiting then
            redis.call('HSET', sessions, session, math.max(0, waiting - #data - ENTRY_COST))
        end
    end
    local milliseconds, number = string.match(last[1], '(%d+)-(%d+)')
    redis.call('XTRIM', commands, 'MINID', milliseconds .. '-' .. (number + 1))
    return #read
end

-- 'send' (called by other hubs): queue a command. 'ask' only checks whether a command would be accepted.
-- The arguments are the session, its quota in bytes and, for 'send', the data. Returns an InboxReply value.
local waiting = redis.call('HGET', sessions, ARGV[2])
if not waiting then
    return redis.call('HGET', sessions, 'version') and 'no session' or 'no hub'
end
if tonumber(waiting) >= tonumber(ARGV[3]) then
    return 'full'
end
if action == 'send' then
    require_permission('PEXPIRE', commands, 0)
    require_permission('HSET', sessions, '', '')
    redis.call('XADD', commands, '*', 'session', ARGV[2], 'data', ARGV[4])
    redis.call('PEXPIRE', commands, LIFETIME_MS)
    redis.call('HSET', sessions, ARGV[2], waiting + #ARGV[4] + ENTRY_COST)
end
return 'accepted'
