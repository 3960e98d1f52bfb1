-- Looks whether Redis can answer a Claim where a ledger decides: only what cannot have changed there since is final. One script,
-- because a service is told of the end of just the claim that it is told to be in flight.
--   KEYS[1] record, KEYS[2] response
--   ARGV[4] token    ARGV[5] policy (0 unset, 1 TAKE_OVER, 2 MARK_UNCERTAIN)
--   ARGV[6] the service in which the call waits for a claim in flight to end, which is told then; '' where it does not wait
--   ARGV[7] the ledger's epoch as far as the service knows it    ARGV[8] the ledger's ID
--   ARGV[9...] fingerprint, and what else it may be stored as
-- Returns after {now,
--   'in_flight', lease_end, attempt, claimed_at, holder, origin, version}: another token holds the key. Where version is not 0 that was
--     said a while ago, and is no longer so if the ledger has a later one
--   'replay', has_response, response, completed_at, expires_at, attempt, origin}: the work is done
--     claimed_at and completed_at are on the ledger's clock
--   'ask', ...}: the ledger has to say. Ends with attempt, origin and holder if the cached lease has expired
--   'unledgered'}: so it has, but has not heard yet of what Redis knows
--   'late'}

local token, policy, service, epoch = ARGV[4], tonumber(ARGV[5]), ARGV[6], tonumber(ARGV[7])

local r, state = load()
if not r then return {now, 'ask'} end
if r[VERSION] == 0 then return {now, 'unledgered'} end
if (r[LEDGER] or 0) ~= tonumber(ARGV[8]) then return {now, 'ask'} end
-- A key was forgotten since this was copied: perhaps this one, if what Redis has is of an old snapshot.
if r[EPOCH] < epoch then return {now, 'ask'} end

if is_to_come(r) then return {now, 'ask'} end

if not is_one_of(r[FINGERPRINT], 9) then return {now, 'ask'} end

if state == COMPLETED then
  local response = r[RESPONSE_KIND] == INLINE and r[RESPONSE] or nil
  if now >= r[RESPONSE_UNTIL] then
    response = nil
  elseif r[RESPONSE_KIND] == APART then
    response = redis.call('GET', KEYS[2])
    if not response then return {now, 'ask'} end
  end
  return {now, 'replay', response and 1 or 0, response or '', r[ENDED_AT] + r[AHEAD], r[EXPIRES_AT], r[ATTEMPT], r[ORIGIN]}
end

if state == IN_FLIGHT and now >= r[LEASE_END] then return {now, 'ask', r[ATTEMPT], r[ORIGIN], r[HOLDER]} end

-- A stricter policy than there was has to be remembered, and so in the ledger.
local is_stricter = policy > r[POLICY] or (policy == MARK_UNCERTAIN and r[BEFORE] ~= '')
if state ~= IN_FLIGHT or r[TOKEN] == token or spent(r, token) or is_stricter then return {now, 'ask'} end

-- Where Redis takes no write its services look by themselves.
if service ~= '' and watch(r, service) then pcall(save, r) end
return {now, 'in_flight', r[LEASE_END], r[ATTEMPT], r[CLAIMED_AT] + r[AHEAD], r[HOLDER], r[ORIGIN], may_have_ended(r) and r[VERSION] or 0}
