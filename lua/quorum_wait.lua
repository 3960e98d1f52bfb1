#!lua flags=allow-oom
-- The heartbeat of an instance's waiters. It also restores those that the member has dropped or never seen.
-- shared/quorum.lua has the keys, the first arguments and the form of the reply. The token in ARGV[9] is ignored.
--   then for each waiter: token, nonce, ticket
-- Votes 'accepted'.

for i = 10, #ARGV, 3 do
  token = ARGV[i]
  local waiter = waiter_of(token)
  if not waiter and (is_holder() or spent()) then
    notify(ARGV[6], 'turn', token, '0')
  elseif keeps_position(ARGV[i + 1], ARGV[i + 2], false) then
    enqueue(ARGV[i + 1], ARGV[i + 2], waiter and waiter[WAITER_NAME] or nil)
  end
end
keep_queue()
return vote('accepted')
