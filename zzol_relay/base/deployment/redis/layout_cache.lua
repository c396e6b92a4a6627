#!lua flags=allow-oom
-- Cache the newest known shard count of a stream, and record the unverified counts used for direct events.
--
-- KEYS  1 hash of the stream's first shard
--         layout     the number of shards
--         layout_at  when it is known to have been right, in Unix milliseconds
--         guesses    JSON: for each number that a process has used without the database, until when
-- ARGV  1 the caller's number
--       2 milliseconds since it has read that number from the database, or ''
--       3 for so many milliseconds it will send direct events with the cached number, or else its own; or ''
--       4 a number that it has sent direct events with, or ''
--       5 until so many milliseconds from now
--       6 readers were notified of the wrong guesses that ended up to this time, or ''
--
-- Replies {the cached number or 0, when the last wrong guess ends or 0, now}.
local time = redis.call('TIME')
local now = time[1] * 1000 + math.floor(time[2] / 1000)
local layout, cached_at, stored_guesses = unpack(redis.call('HMGET', KEYS[1], 'layout', 'layout_at', 'guesses'))

local function store(number, at)
  layout = number
  redis.call('HSET', KEYS[1], 'layout', number, 'layout_at', string.format('%.0f', at))
end

local at, read_at = tonumber(cached_at), tonumber(ARGV[2]) and now - ARGV[2]
if layout and (not at or at > now) then
  -- An earlier release has written it, or the clock was set back.
  store(layout, now)
elseif read_at and (not layout or (layout ~= ARGV[1] and at < read_at)) then
  store(ARGV[1], read_at)
end

local guesses, changed = cjson.decode(stored_guesses or '{}'), false

local function guess(number, ends)
  guesses[number], changed = math.max(guesses[number] or 0, ends), true
end

if ARGV[3] ~= '' then
  guess(layout or ARGV[1], now + ARGV[3])
end
if ARGV[4] ~= '' then
  guess(ARGV[4], now + ARGV[5])
end

local wrong_until = 0
for number, ends in pairs(guesses) do
  if layout and number ~= layout then
    if ends <= (tonumber(ARGV[6]) or 0) then
      guesses[number], changed = nil, true
    else
      wrong_until = math.max(wrong_until, ends)
    end
  end
end
if changed then
  redis.call('HSET', KEYS[1], 'guesses', cjson.encode(guesses))
end
return {tonumber(layout) or 0, wrong_until, now}
