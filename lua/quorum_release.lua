#!lua flags=allow-oom
-- Releases the lock and spends the token. An unknown token is spent too, so that its late commit or copy is refused.
-- shared/quorum.lua has the keys, the first arguments and the form of the reply.
--   ARGV[10] 'RELEASED', or 'FORCED', which also ends hold_at_least
-- Votes:
--   'freed', for how long the lock was held; -1 to a retry
--   NOT_FOUND, RELEASED, FORCED, TAKEN_OVER, LEASE_OVER, ADOPTED

local state = ARGV[10]
local reason, is_unseen = spent()

-- A release after the lease has expired still ends its lock_delay.
local may_release = is_own(grant) and grant[STATE] == HELD and now < grant[ENDS_AT] + grant[DELAY]
if may_release or (state == 'FORCED' and is_own(grant) and now < blocks_until()) then
  if state == 'FORCED' and grant[STATE] == HELD then tell_lost(grant[OWNER], LOCK, token, state) end
  if grant[STATE] == RELEASED then grant[IS_SEALED], grant[HOLD_UNTIL] = FORCED_AFTER_RELEASE, 0 end
  grant[STATE] = state
  wake_next()
  save()
  return vote('freed', math.max(0, math.min(now, grant[ENDS_AT]) - grant[ACQUIRED_AT]))
end
if reason == 'LEASE_OVER' then
  grant[IS_SEALED] = 1
  save()
end
if not is_unseen then return reason == state and vote('freed', -1) or vote(reason) end

if not reason then spend(token, state, true) end
local waiter = waiter_of(token)
if waiter then notify(waiter[INSTANCE], 'turn', token, '0') end
dequeue(token)
if is_own(reservation) then
  reservation = nil
  wake_next()
end
save()
return vote(reason == 'FORCED' and reason or 'NOT_FOUND')
