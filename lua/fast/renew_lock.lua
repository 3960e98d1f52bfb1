-- The fast path of renew_lock.lua: a live exclusive holder.

local offset, not_after, _, memory, token, lease, owner, requested_at = ...
if now > tonumber(not_after) then return end
local packed = call('HGET', KEYS[offset + 1], token)
local h = packed and cmsgpack.unpack(packed)
if not h or h[MODE] ~= EXCLUSIVE or h[RELEASED] == 1 or now >= h[LEASE_END] or not h[OWNED_AT] then return end

h[NONCE] = ''
if owner ~= '' and (tonumber(requested_at) > h[OWNED_AT] or now < h[OWNED_AT]) then
  h[OWNER], h[OWNED_AT] = owner, tonumber(requested_at)
end
h[LEASE_END] = math.max(h[LEASE_END], now + (lease == '' and h[LEASE] or lease * 1000))
save_exclusive(offset, token, h, h[LEASE_END], math.max(h[HOLD_UNTIL], h[LEASE_END] + h[DELAY]), memory)
return {now, 'renewed', h[LEASE_END], h[FENCE], h[HOLD_UNTIL], h[DELAY], h[MODE], h[LIMIT]}
