-- What an operator needs to resolve a claim.
--   KEYS[1] record, KEYS[2] response
--   ARGV[4] 1 to return the checkpoint
-- Returns after {now,
--   'claim', description, etag, lease_end, has_token, is_late, checkpoint}: the description is that of get_claim. is_late is 1 if
--     the claim was renewed, completed or abandoned after its lease had ended. A later abandon counts as the lease end
--   'claim', {''}}: the key is not known
--   'late'}

local r, state = load()
local description = describe(r, state)
if state == NONE then return {now, 'claim', description} end

local is_late = r[LATE_CALL] == 1 or r[ENDED_AT] > r[LEASE_END] or (state == COMPLETED and r[ENDED_AT] == r[LEASE_END])
return {
  now, 'claim', description, etag(r, description[1]), math.max(r[LEASE_END], r[ENDED_AT]),
  r[TOKEN] ~= '' and 1 or 0, is_late and 1 or 0, ARGV[4] == '1' and r[CHECKPOINT] or '',
}
