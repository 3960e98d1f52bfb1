-- The fast path of mirror_claim.lua: a key that is not cached, or a newer version of its grant in flight. It handles only calls
-- with no waiter, stream, spent token or option, and whose response, if any, is stored inline.

local offset, not_after, _, memory, service, stream, _, asked_at,
  version, epoch, state, token, fence, last_fence, attempt, policy, lease, retention,
  lease_left, claimed_ago, renewed_ago, ended_ago, expires_left, receipts_left,
  fingerprint, operation, holder, taken_over, checkpoint, sequence, is_laxer, abandon_reason, origin, digest,
  has_response, response, response_left, status, body_bytes, ledger_now, ledger, more = ...
if now > tonumber(not_after) or more or service ~= '' or stream ~= '' or has_response == '2' then return end
if state ~= IN_FLIGHT and state ~= COMPLETED then return end

local max, read_at = math.max, math.min(now, asked_at)
local lease_end, expires_at = max(0, read_at + lease_left), max(0, read_at + expires_left)
local ended_at = ended_ago == '' and 0 or max(0, read_at - ended_ago)
local kept_until = max((ended_at > 0 and ended_at or lease_end) + memory * 1000, expires_at)
if now >= kept_until then return end

local response_kind, response_until = NO_RESPONSE, 0
if has_response == '1' then
  response_kind, response_until = INLINE, read_at + response_left
  if response_until < kept_until or #response > LARGEST_INLINE then return end
else
  response, status, body_bytes = '', 0, 0
end

local key = KEYS[offset + 1]
local packed = redis.pcall('GET', key)
if packed then
  -- The general path replaces an invalid record.
  local is_valid, old = pcall(cmsgpack.unpack, packed)
  if not is_valid or type(old) ~= 'table' or old[LEDGER] ~= ledger or old[STATE] ~= IN_FLIGHT or old[TOKEN] ~= token then return end
  if old[VERSION] >= version or old[RESPONSE_KIND] == APART or old[WAITERS][1] then return end
  if state == IN_FLIGHT and (old[OWNER] ~= '' or old[OWNED_AT] ~= 0) then return end
else
  call('UNLINK', KEYS[offset + 2])
end

-- The rows are those of blank(). Adding LEDGER to that table would make Lua reallocate it.
local r = {
  state, token, fence, attempt, policy,
  retention * 1000, lease * 1000, lease_end, max(0, read_at - claimed_ago), max(0, read_at - renewed_ago),
  ended_at, expires_at,
  fingerprint, operation, holder, taken_over, checkpoint, sequence,
  '', is_laxer == '1' and 'laxer' or '',
  response_kind, response, response_until, status, body_bytes, digest,
  abandon_reason, origin,
  {},
  max(0, read_at + receipts_left), last_fence,
  '', 0,
  {},
  version, epoch,
  ledger_now - read_at, read_at,
  ledger,
}
call('SET', key, cmsgpack.pack(r), 'PXAT', text(math.ceil(kept_until / 1000)))
return {now, 'mirrored'}
