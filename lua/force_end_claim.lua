#!lua flags=allow-oom
-- Ends a running claim for an operator. The claim stays in flight until its lease expires, so no successor starts sooner. The
-- holder's token is spent, so it cannot renew or abandon; only complete.lua still accepts it.
--   KEYS[1] record, KEYS[2] response
--   ARGV[4] the grant's fencing token   ARGV[5] reason
-- Returns after {now,
--   'resolved', before, after}: each as get_claim describes a key. A retry changes nothing
--   'left', description}: that grant is not in flight
--   'late'}

local r, state = load_to_decide()
local before = describe(r, state)
if state ~= IN_FLIGHT or r[FENCE] ~= tonumber(ARGV[4]) then return {now, 'left', before} end

if not find_ended(r) then
  -- Any longer would keep the record, with its checkpoint, beyond its retention.
  spend(r, r[TOKEN], 'FORCED', r[EXPIRES_AT] + memory, ENDED)
  tell_lost(r[OWNER], KEYS[1], r[TOKEN], 'FORCED')
  -- Neither a rollback nor the end of a stream may shorten the lease.
  heard(r)
  r[OWNER], r[ABANDON_REASON] = '', ARGV[5]
  save(r)
end
return {now, 'resolved', before, describe(r, state)}
