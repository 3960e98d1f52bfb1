-- The fast path of quorum_reserve.lua: a new token reserves a free lock that has no waiters.

local offset, not_after, highest_seen, memory, own_run_id, own_digest, _, _, _, token, nonce, attempt = ...
if now > not_after or own_run_id ~= run_id or own_digest ~= digest then return end
local key = KEYS[offset + 1]
local packed, status, is_spent = unpack(call('HMGET', key, '!grant', '!status', token))
if is_spent then return end
local reserved_until, expires_at, spent_count, has_queue = 0, 0, 0, 0
if status then reserved_until, expires_at, spent_count, has_queue = select(4, struct.unpack(STATUS, status)) end
if now < reserved_until or has_queue == 1 then return end
if packed then
  local blocks_until, last_token = struct.unpack('<ds', packed)
  if now < blocks_until or last_token == token then return end
end

local expiry = next_expiry(expires_at, 0, memory)
call('HSET', key, '!status', struct.pack(STATUS, token, #nonce, nonce, attempt, not_after, expiry, spent_count, 0))
if expiry ~= expires_at then call('PEXPIREAT', key, text(math.ceil(expiry / 1000))) end
return pack_vote('accepted', math.max(mark + 1, now, highest_seen + 1), 0, packed)
