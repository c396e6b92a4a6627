-- Shared function for scripts that write more than once. Redis doesn't roll back a script when it denies a command, so
-- check the later writes before making the first one. Callers can then rely on a denial having changed nothing.

-- Raise a NOPERM error unless the Redis user may run this command. Only the number of arguments after the key matters.
local function require_permission(command, key, ...)
  if not redis.acl_check_cmd(command, key, ...) then
    error(redis.error_reply('NOPERM this user may not run ' .. command .. ' on ' .. key))
  end
end
