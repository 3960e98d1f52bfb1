-- All that is known of a claim, for a ledger that has not heard of it yet, or lost it. One script, so that all it answers holds at
-- once.
--   KEYS[1] record, KEYS[2] response
--   ARGV[4] copies of rows with a lower version may be of what the ledger lost
--   or ARGV[4] a version and ARGV[5] a ledger's ID: selects only that ledger's cache entry, if its version is higher
-- Returns after {now,
--   'record',
--     {state, token, fence, last_fence, attempt, policy, lease, retention, fingerprint, operation, holder, taken_over,
--      checkpoint, sequence, abandon_reason, origin, digest, version},
--     {lease_left, claimed_ago, renewed_ago, ended_ago, expires_left, receipts_left},
--     {response_kind, left, status, body_bytes, response},
--     {{token, reason, left, class, digest}, ...}}: lease and retention in milliseconds, what is left or ago in microseconds, with
--     -1 for an end that was not; response_kind 0 without one, 1 with it, 2 with one that is gone before its time
--   'nothing'}: nothing is known of it, or the ledger knows
--   'late'}

local r, state = load()
local version, ledger = tonumber(ARGV[4]), tonumber(ARGV[5])
local function is_selected()
  if ledger then return r[LEDGER] == ledger and r[VERSION] > version end
  return r[VERSION] == 0 or r[VERSION] < version
end
if not r or not is_selected() then return {now, 'nothing'} end

local kind, response = 0, ''
if r[RESPONSE_KIND] ~= NO_RESPONSE then
  local bytes = r[RESPONSE_KIND] == INLINE and r[RESPONSE] or redis.call('GET', KEYS[2])
  kind, response = bytes and 1 or 2, bytes or ''
end
local spent_tokens = {}
for i, entry in ipairs(r[SPENT]) do
  spent_tokens[i] = {entry[1], entry[2], entry[3] - now, entry[4], entry[5] or ''}
end
return {
  now, 'record',
  {
    r[STATE], r[TOKEN], r[FENCE], r[LAST_FENCE], r[ATTEMPT], r[POLICY], math.floor(r[LEASE] / 1000), math.floor(r[RETENTION] / 1000),
    r[FINGERPRINT], r[OPERATION], r[HOLDER], r[TAKEN_OVER], r[CHECKPOINT], r[SEQUENCE], r[ABANDON_REASON], r[ORIGIN], r[DIGEST],
    r[VERSION],
  },
  {
    r[LEASE_END] - now, now - r[CLAIMED_AT], now - r[RENEWED_AT], r[ENDED_AT] > 0 and now - r[ENDED_AT] or -1,
    r[EXPIRES_AT] - now, r[RECEIPTS_UNTIL] - now,
  },
  {kind, r[RESPONSE_UNTIL] - now, r[RESPONSE_STATUS], r[RESPONSE_BYTES], response},
  spent_tokens,
}
