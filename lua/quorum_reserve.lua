-- The first phase of an acquisition: reserves the lock until the call's deadline, and proposes a fencing token.
-- shared/quorum.lua has the keys, the first arguments and the form of the reply.
--   ARGV[10] nonce   ARGV[11] attempt   ARGV[12] 'join' the queue, leave it ('last') or neither ('no')   ARGV[13] ticket
--   ARGV[14] 1 if the request has not been queued before   ARGV[15] holder
-- Votes:
--   'accepted', proposal
--   'holding', proposal: the token holds the lock here through another request
--   'blocked', 1 if the token is first in the queue: another token's grant keeps the lock taken
--   'contended': another token has reserved the lock
--   RELEASED, FORCED, TAKEN_OVER, LEASE_OVER, ADOPTED
-- If an earlier request of the token is in the queue, its ticket follows the vote.

local nonce, attempt, policy = ARGV[10], ARGV[11], ARGV[12]
local reason = spent()
if reason then return vote(reason) end
local has_waited = policy ~= 'no' and ARGV[14] ~= 1
if is_full and (has_waited or is_holder() or is_own(reservation) or waiter_of(token)) then allow_when_full() end
local earlier_ticket = ARGV[14] == 1 and tonumber(call('ZSCORE', QUEUE, token)) or nil
local function with_ticket(reply)
  reply[4] = earlier_ticket
  return reply
end

-- No script runs when a lease or hold_at_least ends, so a caller who finds the lock free hands it to an earlier waiter.
if not reservation and now >= blocks_until() then
  local first, waiter = first_waiter()
  if first and first ~= token and (policy == 'no' or waiter[TICKET] < ARGV[13]) then
    wake_next()
    save()
  end
end
local has_position = policy ~= 'no' and keeps_position(nonce, ARGV[13], ARGV[14] == 1)
if has_position and policy == 'last' then dequeue(token) end

if is_holder() then
  depend_on_grant(nonce, attempt)
  save()
  return vote(grant[NONCE] == nonce and 'accepted' or 'holding', propose())
end

local is_blocked = now < blocks_until()
if is_blocked or (reservation and not is_own(reservation)) then
  if has_position and policy == 'join' then
    enqueue(nonce, ARGV[13], ARGV[15])
    keep_queue()
  end
  return with_ticket(vote(is_blocked and 'blocked' or 'contended', first_waiter() == token and 1 or 0, queue_length()))
end

if reservation and reservation[NONCE] == nonce then attempt = math.max(attempt, reservation[ATTEMPT]) end
reservation = {token, nonce, attempt, ARGV[1]}
save()
return with_ticket(vote('accepted', propose()))
