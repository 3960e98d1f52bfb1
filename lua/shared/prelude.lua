-- The start of every script. src/store/assembly.rs shows how the files are joined.

local call = redis.call

-- Formats a whole number. '%d' is several times faster, but overflows on a 32-bit Redis.
local format = string.format
local WHOLE_NUMBER = format('%d', 2^32) == '4294967296' and '%d' or '%.0f'
local function text(number) return format(WHOLE_NUMBER, number) end

-- Microseconds on the Redis clock, set by batch.lua.
local now

-- Whether Redis has refused a write of this batch for lack of memory, and whether a call has then used `allow_when_full`.
local is_full, is_limit_lifted

-- The prefix of an instance's wake-up channel.
local CHANNEL = 'cl:w:'
