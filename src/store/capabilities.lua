#!lua flags=no-writes
-- Finds out what scripts may not use. It is read-only, so it also runs while Redis is full or refuses writes: Redis checks
-- whether a script may call a command before it rejects a write.
--   KEYS[1] an unused key. With more keys, the call only tests whether they are accepted together
-- Returns the names of the refused commands and libraries.

local refused = {}
if #KEYS > 1 then return refused end
if not pcall(function() return redis.call('TIME')[1] + 0 end) then refused[1] = 'TIME' end
if not pcall(function() return cmsgpack.pack(0) end) then refused[#refused + 1] = 'cmsgpack' end

-- Within a script, a refusal has the general code ERR, so only its text identifies it.
local function is_refusal(message, command)
  -- Valkey checks its memory limit before the ACL. A compatible server may lack acl_check_cmd.
  if string.find(message, '^OOM') then
    local is_checked, is_allowed = pcall(redis.acl_check_cmd, command[1], KEYS[1], unpack(command, 2))
    return is_checked and not is_allowed
  end
  for _, text in ipairs({'not allowed from script', 'unknown', "can't run", 'no permissions to run'}) do
    if string.find(string.lower(message), text, 1, true) then return true end
  end
end

-- These arguments create nothing, even on a server that ignores the flag.
for _, command in ipairs({
  {'GET'}, {'SET', '', 'XX', 'PX', 1}, {'EXISTS'}, {'UNLINK'}, {'PEXPIREAT', 1},
  {'HGET', ''}, {'HMGET', ''}, {'HGETALL'}, {'HLEN'}, {'HSCAN', 0}, {'HSET', '', '', ''}, {'HDEL', ''},
  {'ZADD', 'XX', 0, ''}, {'ZREM', ''}, {'ZSCORE', ''}, {'ZMSCORE', ''}, {'ZCOUNT', 0, 0},
  {'ZRANGE', 0, 0}, {'ZREVRANGE', 0, 0}, {'ZRANGEBYSCORE', 0, 0}, {'ZREVRANGEBYSCORE', 0, 0},
}) do
  local reply = redis.pcall(command[1], KEYS[1], unpack(command, 2))
  if type(reply) == 'table' and reply.err and is_refusal(reply.err, command) then refused[#refused + 1] = command[1] end
end
return refused
