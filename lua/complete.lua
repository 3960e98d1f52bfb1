#!lua flags=allow-oom
-- Stores the result of the work. One script, because the token must still hold the claim in the moment in
-- which the result is stored.
--   KEYS[1] record, KEYS[2] response
--   ARGV[4] token          ARGV[5] digest of the response, or of there being none
--   ARGV[6] 1 if there is a response   ARGV[7] response   ARGV[8] its status   ARGV[9] the bytes of its body
--   ARGV[10] retention, ms; '' for the claim's      ARGV[11] response retention, ms; '' for as long as the key
--   ARGV[12] 1 if there is a receipt: ARGV[13] its expiry, microseconds  ARGV[14] fence  ARGV[15] attempt
--            ARGV[16] retention, ms  ARGV[17] fingerprint
--   ARGV[18...] what else the digest may be stored as
-- Returns after {now,
--   'completed', expires_at, ...}: also to a repeat with an equal response, which changes nothing. Ends with 1 if this call
--     dropped the response for lack of memory
--   'recorded', expires_at, ...}: the same, where nothing was known of the key, and the receipt made its record
--   'lost', reason}: NOT_FOUND, TAKEN_OVER, RELEASED, FORCED, COMPLETED
--   'other', digest}: the token completed the claim with another response, or one whose digest is not among those given
--   'late'}

local token, digest = ARGV[4], ARGV[5]

local r, state = load_to_decide()
-- A grant that an operator ended can still be completed, until it is taken over.
local ended = state == IN_FLIGHT and r[TOKEN] == token and find_ended(r)
if ended then table.remove(r[SPENT], ended) end
local reason, digest_then = spent(r, token)
local function is_same(stored) return stored == digest or is_one_of(stored, 18) end
if reason == 'COMPLETED' and is_same(digest_then) then
  -- The record expired since, but this token is remembered to have completed just this.
  return {now, 'completed', now}
end
if state == COMPLETED and r[TOKEN] == token then
  if is_same(r[DIGEST]) then return {now, 'completed', r[EXPIRES_AT]} end
  return {now, 'other', r[DIGEST]}
end
if reason == 'COMPLETED' and digest_then ~= '' then return {now, 'other', digest_then} end
if state == COMPLETED then return {now, 'lost', 'COMPLETED'} end
if reason then return {now, 'lost', reason} end

-- A fencing token that was used up by a grant that was undone says nothing of the key.
local nothing_known = not r or (r[STATE] == NONE and #r[SPENT] == 0)
local is_by_receipt = nothing_known and ARGV[12] == '1' and now < tonumber(ARGV[13])
if is_by_receipt then
  -- The store lost the record of a claim that was granted: the receipt says enough of it.
  local last_fence = r and r[LAST_FENCE] or 0
  r = blank()
  r[TOKEN], r[FENCE], r[ATTEMPT] = token, tonumber(ARGV[14]), tonumber(ARGV[15])
  -- Anybody can write a receipt, and the key's next token raises those of all others: so this says nothing of how far they are.
  r[LAST_FENCE] = math.max(last_fence, math.min(r[FENCE], math.max(now, tonumber(ARGV[2]))))
  r[RETENTION], r[FINGERPRINT] = ARGV[16] * 1000, ARGV[17]
elseif state == NONE or state == ABANDONED then
  return {now, 'lost', 'NOT_FOUND'}
elseif r[TOKEN] ~= token then
  return {now, 'lost', 'TAKEN_OVER'}
end

-- The digest is stored even without the response, so that a retry is recognized.
local is_dropped = #ARGV[7] > LARGEST_INLINE and not has_capacity()
local response
if ARGV[6] == '1' and not is_dropped then
  response = {bytes = ARGV[7], status = tonumber(ARGV[8]), size = tonumber(ARGV[9])}
  if ARGV[11] ~= '' then response.retention = ARGV[11] * 1000 end
end
complete(r, ARGV[10] == '' and r[RETENTION] or ARGV[10] * 1000, response, digest)
save(r)
return {now, is_by_receipt and 'recorded' or 'completed', r[EXPIRES_AT], is_dropped and 1 or nil}
