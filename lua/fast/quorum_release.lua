-- The fast path of quorum_release.lua: the holder releases a lock that has no waiters.

local offset, not_after, _, memory, own_run_id, own_digest, _, _, _, token, new_state = ...
if now > not_after or own_run_id ~= run_id or own_digest ~= digest or new_state ~= RELEASED then return end
local key = KEYS[offset + 1]
local packed, status = unpack(call('HMGET', key, '!grant', '!status'))
if not packed then return end
local blocks_until, held_by, nonce, attempt, ends_at, fence, state, holder,
  lease, acquired_at, hold_until, delay, owner, at, is_sealed = struct.unpack(GRANT, packed)
if held_by ~= token or state ~= HELD or now >= ends_at then return end
local reserved_until, expires_at, _, has_queue = select(4, struct.unpack(STATUS, status))
if reserved_until > 0 or has_queue == 1 or next_expiry(expires_at, blocks_until, memory) ~= expires_at then return end

packed = pack_grant(token, nonce, attempt, ends_at, fence, RELEASED, holder, lease, acquired_at, hold_until, delay, owner, at, is_sealed)
call('HSET', key, '!grant', packed)
return pack_vote('freed', math.max(0, now - acquired_at), 0, packed)
