-- Find out which entries are still in a stream, without sending their data.
--
-- KEYS  1 the stream
--       2 hash of the shard (retention_ms, trimmed_from, trimmed_to)
-- ARGV  entry id, event id, entry id, event id, ...
--
-- Replies a string with one letter of entry_states.lua for each pair.

-- include entry_states.lua

local state = entry_states(KEYS[1], KEYS[2])
local letters = {}
for i = 1, #ARGV, 2 do
  letters[#letters + 1] = state(ARGV[i], ARGV[i + 1])
end
return table.concat(letters)
