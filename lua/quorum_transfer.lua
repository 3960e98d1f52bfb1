#!lua flags=allow-oom
-- Moves a live grant to a new token, in two phases. A member commits only while the old token holds the lock there, so at most
-- one new token reaches a majority. The reservation keeps concurrent transfers from splitting the vote.
-- shared/quorum.lua has the keys, the first arguments and the form of the reply. ARGV[9] is the new token.
--   ARGV[10] the old token   ARGV[11] nonce   ARGV[12] attempt   ARGV[13] 'reserve' or 'commit'
--   ARGV[14] lease, or 0 for that of the acquisition
--   for 'commit': ARGV[15] fence   ARGV[16] the highest fence of the new token that the request has seen, or 0
--     ARGV[17] holder   ARGV[18] lock_delay if it has none   ARGV[19] when the attempt began
-- Votes:
--   'accepted', proposal: only to 'reserve'
--   'holding'; to 'reserve' with a proposal, if another request has made this transfer here
--   'contended': another token has reserved the lock, or the attempt is outdated or was rolled back
--   'too_long': the lease plus lock_delay exceeds the maximum
--   'in_use': the new token holds the lock through another call, or waits for it
--   NOT_FOUND, RELEASED, FORCED, TAKEN_OVER, LEASE_OVER, ADOPTED: why the new token is spent, or the old one does not hold the lock

local from, nonce, attempt = ARGV[10], ARGV[11], ARGV[12]
-- Matches no request, so the server cannot roll the grant back. Unlike after a renewal, the client still can.
local RETRIED = '!'

local reason = spent()
if reason then return vote(reason) end
local is_repeat = is_holder()
if waiter_of(token) or (is_repeat and not transfer_source(from)) then return vote('in_use') end
if not is_repeat then
  local new_token = token
  token = from
  if not is_holder() then return vote(spent() or 'NOT_FOUND') end
  token = new_token
end
local lease = ARGV[14] > 0 and ARGV[14] or grant[LEASE]
if lease + grant[DELAY] > max_lease then return vote('too_long') end

if ARGV[13] == 'reserve' then
  if is_repeat then return vote(grant[NONCE] == nonce and 'accepted' or 'holding', propose()) end
  if reservation and not is_own(reservation) then return vote('contended') end
  reservation = {token, nonce, attempt, ARGV[1]}
  save()
  return vote('accepted', propose())
end

local fence = ARGV[15]
local attempt_undone, request_undone = unpack(call('HMGET', LOCK, undo_field(nonce, attempt), undo_field(nonce, 0)))
-- As in quorum_commit.lua. The old token counts as another token, because its renewals copy it.
local other_at = other_activity(call('HGET', LOCK, '!active'), is_repeat)
local is_overtaken = math.min(now, ARGV[19]) < other_at and other_at < now
local is_rival = is_repeat and grant[FENCE] ~= fence and grant[FENCE] > ARGV[16]
local is_outdated = not is_repeat and fence <= grant[FENCE]
if attempt_undone or request_undone or is_overtaken or is_rival or is_outdated then return vote('contended') end

if not is_repeat then
  -- Its holder has received the old grant, so nothing may roll that back.
  grant[NONCE] = ''
  call('HSET', LOCK, '!from', transfer_prefix(from) .. pack_grant(unpack(grant)))
  spend(from, 'ADOPTED')
  -- Servers before 0.8.0 know no other reason. A server reads the real one from a majority.
  tell_lost(grant[OWNER], LOCK, from, 'TAKEN_OVER')
  grant[TOKEN], grant[NONCE], grant[ATTEMPT], grant[HOLDER], grant[LEASE] = token, nonce, attempt, ARGV[17], lease
  grant[OWNER], grant[OWNER + 1] = '', 0
elseif grant[NONCE] == nonce then
  grant[ATTEMPT] = math.max(grant[ATTEMPT], attempt)
elseif grant[NONCE] ~= '' then
  grant[NONCE] = RETRIED
end
grant[FENCE], grant[ENDS_AT] = fence, math.max(grant[ENDS_AT], now + grant[LEASE])
if not is_repeat and grant[DELAY] == 0 then grant[DELAY] = math.max(0, math.min(ARGV[18], now + max_lease - grant[ENDS_AT])) end
call('HSET', LOCK, '!active', pack_activity(other_at))
reservation = nil
raise_mark(fence)
save()
return vote('holding')
