#!lua flags=allow-oom
-- The second phase of an acquisition: stores the grant with the fencing token that a majority's proposals led to.
-- It also copies a grant that a majority has confirmed, which replaces whatever older state the member has.
-- shared/quorum.lua has the keys, the first arguments and the form of the reply.
--   ARGV[10] nonce, or ''   ARGV[11] attempt
--   ARGV[12] 0 for a proposal, 1 if a majority confirmed it to an earlier request, 2 if to this one
--   ARGV[13] fence   ARGV[14] holder   ARGV[15] lease
--   ARGV[16] lease left   ARGV[17] time held so far   ARGV[18] hold_at_least left   ARGV[19] lock_delay
--   ARGV[20] the highest fence of this token that the request has seen, or 0   ARGV[21] when the request's attempt began
-- Votes:
--   'holding'
--   'contended': another request has reserved or been granted the lock, this attempt was rolled back, or the member
--     may have forgotten a later grant
--   RELEASED, FORCED, TAKEN_OVER, LEASE_OVER, ADOPTED

local nonce, attempt, is_confirmed, fence = ARGV[10], ARGV[11], ARGV[12] > 0, ARGV[13]
-- Here and below, a time in the future means that the clock has jumped backward.
local began = math.min(now, ARGV[21])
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
-- A token that held the lock during this attempt may have been copied to a member that has lost the attempt's commit.
local other_at = other_activity(call('HGET', LOCK, '!active'), is_repeat)
local is_overtaken = nonce ~= '' and began < other_at and other_at < now
if is_outdated or is_undone or ((is_taken or is_rival or is_overtaken) and not is_confirmed) then return vote('contended') end

-- A request that began before a quarantine ended may be older than a grant that was lost here. It can only copy what a majority
-- has confirmed since the loss.
if voting == 0 or (began < quarantine_end and quarantine_end <= now) then
  local predates_loss = began < quarantine_end - call('HGET', MARKER, 'quarantine')
  if ARGV[12] ~= 2 or predates_loss then return vote('contended') end
end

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
    ARGV[15], began - ARGV[17], ARGV[18] > 0 and now + ARGV[18] or 0, ARGV[19], '', 0, 0,
  }
end
own(grant, OWNER, ARGV[7], tonumber(ARGV[8]))
call('HSET', LOCK, '!active', pack_activity(other_at))
reservation = nil
dequeue(token)
raise_mark(fence)
save()
return vote('holding')
