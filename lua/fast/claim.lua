-- The fast path of claim.lua: an unknown key, or the replay of an inline response.

local offset, not_after, highest_seen, memory, token, nonce, fingerprint,
  operation, holder, lease, retention, policy, max_retention, origin = ...
if now > tonumber(not_after) then return end
local key = KEYS[offset + 1]
local packed = call('GET', key)
if packed then
  local r = cmsgpack.unpack(packed)
  if r[STATE] ~= COMPLETED or r[VERSION] ~= 0 or now >= r[EXPIRES_AT] or r[FINGERPRINT] ~= fingerprint then return end
  if r[RESPONSE_KIND] ~= INLINE or now >= r[RESPONSE_UNTIL] then return end
  return {now, 'replay', 1, r[RESPONSE], r[ENDED_AT], r[EXPIRES_AT], r[ATTEMPT], r[ORIGIN]}, #packed
end

lease, retention, policy = lease * 1000, retention * 1000, tonumber(policy)
if policy == UNSET then policy = MARK_UNCERTAIN end
local fence, lease_end = math.max(now, highest_seen + 1), now + lease
local expires_at = lease_end + (policy == MARK_UNCERTAIN and math.max(retention, max_retention * 1000) or retention)
local r = blank()
r[STATE], r[TOKEN], r[NONCE], r[HOLDER], r[ORIGIN] = IN_FLIGHT, token, nonce, holder, origin
r[FINGERPRINT], r[OPERATION], r[FENCE], r[LAST_FENCE] = fingerprint, operation, fence, fence
r[ATTEMPT], r[POLICY], r[RETENTION], r[LEASE] = 1, policy, retention, lease
r[CLAIMED_AT], r[RENEWED_AT], r[LEASE_END], r[EXPIRES_AT], r[RECEIPTS_UNTIL] = now, now, lease_end, expires_at, expires_at
call('SET', key, cmsgpack.pack(r), 'PXAT', text(math.ceil(math.max(lease_end + memory * 1000, expires_at) / 1000)))
if policy == MARK_UNCERTAIN then
  -- As in update_index.
  local index, score, entry = #ARGV == 1 and KEYS[3], text(expires_at), key .. text(fence)
  if index then redis.pcall('ZADD', index, score, entry) end
  if index or redis.pcall('ZADD', 'cl:u', score, entry, '0', '') == 2 then
    redis.pcall('PEXPIREAT', index or 'cl:u', text(math.ceil(expires_at / 1000) + INDEX_MARGIN_MS), 'NX')
  end
end
return {now, 'claimed', 0, fence, 1, lease_end, 0, '', expires_at, retention}
