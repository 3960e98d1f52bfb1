#!lua flags=allow-oom
-- The second phase of an acquisition: stores the grant with the fencing token that a majority's proposals led to.
-- It also copies a grant that a majority has confirmed, which replaces whatever older state the member has.
-- shared/quorum.lua has the keys, the first arguments and the form of the reply.
--   ARGV[10] nonce, or ''   ARGV[11] attempt   ARGV[12] 1 if confirmed   ARGV[13] fence   ARGV[14] holder   ARGV[15] lease
--   ARGV[16] lease left   ARGV[17] time held so far   ARGV[18] hold_at_least left   ARGV[19] lock_delay
--   ARGV[20] the highest fence of this token that the request has seen, or 0
-- Votes:
--   'holding'
--   'contended': another request has reserved or been granted the lock, or this attempt was rolled back
--   RELEASED, FORCED, TAKEN_OVER, LEASE_OVER

local nonce, attempt, is_confirmed, fence = ARGV[10], ARGV[11], ARGV[12] == 1, ARGV[13]
local reason = spent()
local may_revive = is_confirmed and reason == 'LEASE_OVER' and grant[IS_SEALED] == 0
if reason and not may_revive then return vote(reason) end

local is_repeat = is_own(grant)
local is_outdated = grant and (fence < grant[FENCE] or (fence == grant[FENCE] and not is_repeat))
local is_undone = is_repeat and grant[STATE] == UNDONE and grant[NONCE] == nonce and attempt <= grant[ATTEMPT]
local is_reserved = reservation and not (is_own(reservation) and (reservation[NONCE] == nonce or reservation[NONCE] == ''))
local is_taken = not is_holder() and (is_reserved or now < blocks_until())
-- A concurrent request with the same token may have delivered its fence, which must then not change.
local is_rival = is_holder() and grant[FENCE] ~= fence and grant[FENCE] > ARGV[20]
if is_outdated or is_undone or ((is_taken or is_rival) and not is_confirmed) then return vote('contended') end

if is_repeat and grant[STATE] == HELD then
  depend_on_grant(nonce, attempt)
  grant[FENCE], grant[ENDS_AT] = fence, math.max(grant[ENDS_AT], now + ARGV[16])
else
  local state = grant and grant[STATE]
  if state == HELD then
    -- A copy can replace an unexpired grant. That one never reached a majority, or a majority has spent its token already.
    if now >= grant[ENDS_AT] then spend(grant[TOKEN], 'TAKEN_OVER') end
    tell_lost(grant[OWNER], LOCK, grant[TOKEN], 'TAKEN_OVER')
  elseif state and state ~= UNDONE then
    spend(grant[TOKEN], end_reason())
  end
  grant = {
    token, nonce, attempt, now + ARGV[16], fence, HELD, ARGV[14],
    -- 0 rather than now, which would be in the future after the clock jumps backward.
    ARGV[15], now - ARGV[17], ARGV[18] > 0 and now + ARGV[18] or 0, ARGV[19], '', 0, 0,
  }
end
own(grant, OWNER, ARGV[7], tonumber(ARGV[8]))
reservation = nil
dequeue(token)
raise_mark(fence)
save()
return vote('holding')
