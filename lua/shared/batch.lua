-- The end of every script: runs a batch of independent calls, each of which succeeds or fails on its own.
--   KEYS  the keys of each call in order; every call has the same number
--   ARGV  one per call: its arguments, as concatenated MessagePack strings and integers
-- Returns each call's reply, or its error as a status: the Redis error, or one that starts with ERR. To let Redis serve other
-- clients, a batch stops when it exceeds its time or size budget. Calls without a reply were not started.
--
-- `fast` is the script's file in lua/fast, if it has one. It receives the offset of the call's keys in KEYS, and the call's
-- arguments. For a common case it writes and returns exactly what the general path would, followed by the size of the reply if
-- that can be large. Otherwise it writes nothing and returns nil.

local MAX_MICROSECONDS, MAX_BYTES = 2000, 262144

local function read_clock()
  local time = redis.call('TIME')
  now = time[1] * 1000000 + time[2]
end

local transition, size_of
local function run_general(index, first_key, last_key)
  if not transition then
    transition = prepare()
    -- Since Redis 7.2 the clock is frozen during a script, so work is also measured by the number of listed values.
    local LISTED_VALUE_BYTES = 1024
    function size_of(reply, value_bytes)
      local bytes = 0
      for i = 1, #reply do
        local value = reply[i]
        local kind = type(value)
        bytes = bytes + (kind == 'table' and size_of(value, LISTED_VALUE_BYTES) or value_bytes + (kind == 'string' and #value or 0))
      end
      return bytes
    end
  end
  if index > 1 then read_clock() end
  local reply = transition({unpack(KEYS, first_key, last_key)}, {cmsgpack.unpack(ARGV[index])})
  return reply, index < #ARGV and size_of(reply, 0)
end

read_clock()
local replies, keys_per_call, started, total_bytes = {}, #KEYS / #ARGV, now, 0
for index = 1, #ARGV do
  local offset = (index - 1) * keys_per_call
  local succeeded, reply, bytes = true, nil, nil
  if fast then succeeded, reply, bytes = pcall(fast, offset, cmsgpack.unpack(ARGV[index])) end
  if succeeded and not reply then succeeded, reply, bytes = pcall(run_general, index, offset + 1, offset + keys_per_call) end
  -- Redis refuses only a script's first write for lack of memory, so the call has changed nothing and can run again.
  if not succeeded and not is_full and string.find(type(reply) == 'table' and reply.err or tostring(reply), '^OOM ') then
    is_full = true
    succeeded, reply, bytes = pcall(run_general, index, offset + 1, offset + keys_per_call)
  end
  if not succeeded then
    local message = type(reply) == 'table' and reply.err or tostring(reply)
    reply = {ok = string.find(message, '^%u+ ') and message or 'ERR ' .. message}
  end
  replies[index], total_bytes = reply, total_bytes + (bytes or 0)
  if is_limit_lifted or now - started > MAX_MICROSECONDS or total_bytes > MAX_BYTES then break end
end
return replies
