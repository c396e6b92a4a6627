#!lua flags=allow-oom
-- Draws tokens from the bucket KEYS[1], which holds 50 ms' worth, or one token if that is more.
-- A larger bucket would let a burst after an idle time exceed the rate.
-- ARGV: the tokens added per second, the number wanted, and the longest acceptable wait in seconds.
-- Returns the number granted, and the microseconds until they (or, if none were granted, the next ones) are due.
local rate, wanted, max_wait = tonumber(ARGV[1]), tonumber(ARGV[2]), tonumber(ARGV[3])
local capacity = math.max(1, rate / 20)
local time = redis.call('TIME')
local now = time[1] + time[2] / 1e6
local stored = redis.call('HMGET', KEYS[1], 'tokens', 'at')
local elapsed = math.max(0, now - (tonumber(stored[2]) or now))
local tokens = math.min(capacity, (tonumber(stored[1]) or capacity) + elapsed * rate)

-- Even if the bucket is empty, reserve all that it can hold, so that a high rate doesn't need a round trip for each call.
local granted = math.min(wanted, math.floor(capacity))
local wait = math.max(0, (granted - tokens) / rate)
if wait > max_wait then
    granted = 0
end
tokens = tokens - granted
redis.call('HSET', KEYS[1], 'tokens', tokens, 'at', string.format('%.6f', now))
redis.call('PEXPIRE', KEYS[1], math.ceil((capacity - tokens) / rate * 1000) + 1000)
return {granted, math.ceil(wait * 1e6)}
