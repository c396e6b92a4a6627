-- Read what Redis remembers of events. MGET would need another privilege.
--
-- KEYS  memories of event ids and last sequences of channels, all of one shard
--
-- Replies their values, with '' for each that is missing.
local values = {}
for i, key in ipairs(KEYS) do
  values[i] = redis.call('GET', key) or ''
end
return values
