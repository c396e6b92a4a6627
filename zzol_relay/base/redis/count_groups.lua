-- A function for other scripts. It uses XINFO STREAM, because a user without consumers may lack XINFO GROUPS.

-- How many consumer groups a stream has. 0 if the key is no stream.
local function count_groups(stream)
  local info = redis.pcall('XINFO', 'STREAM', stream)
  for i = 1, #info, 2 do
    if info[i] == 'groups' then
      return info[i + 1]
    end
  end
  return 0
end
