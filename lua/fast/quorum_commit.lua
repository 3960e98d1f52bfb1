-- The fast path of quorum_commit.lua: the request has reserved a lock that is new or was released, and has no waiters.

local offset, not_after, _, memory, own_run_id, own_digest, _, stream, _, token,
  nonce, attempt, _, fence, holder, lease, lease_left, held_for, hold_left, delay, _, began = ...
if now > not_after or own_run_id ~= run_id or own_digest ~= digest or stream ~= '' then return end
if voting == 0 or began < quarantine_end then return end
local key = KEYS[offset + 1]
local last, status, activity, is_spent = unpack(call('HMGET', key, '!grant', '!status', '!active', token))
local other_at = other_activity(activity, false)
if is_spent or not status or (began < other_at and other_at < now) then return end
local reserved_by, reserved_nonce, _, _, expires_at, spent_count, has_queue = struct.unpack(STATUS, status)
if reserved_by ~= token or reserved_nonce ~= nonce or has_queue == 1 then return end
local spent_token
if last then
  local blocks_until, last_token, _, _, _, last_fence, state = struct.unpack(GRANT_HEAD, last)
  if state ~= RELEASED or now < blocks_until or last_token == token or fence <= last_fence then return end
  spent_token, spent_count = last_token, spent_count + 1
  if spent_count % SPENT_PER_TRIM == 0 then return end
end

local packed, blocks_until = pack_grant(
  token, nonce, attempt, now + lease_left, fence, HELD, holder,
  lease, math.min(now, began) - held_for, hold_left > 0 and now + hold_left or 0, delay, '', 0, 0
)
local expiry = next_expiry(expires_at, blocks_until, memory)
status = struct.pack(STATUS, '', 0, '', 0, 0, expiry, spent_count, 0)
activity = pack_activity(other_at)
raise_mark(fence)
if spent_token then
  call('HSET', key, '!grant', packed, '!status', status, '!active', activity, spent_token, text(spent_count * 8 + RELEASED_INDEX))
else
  call('HSET', key, '!grant', packed, '!status', status, '!active', activity)
end
if expiry ~= expires_at then call('PEXPIREAT', key, text(math.ceil(expiry / 1000))) end
return pack_vote('holding', 0, 0, packed)
