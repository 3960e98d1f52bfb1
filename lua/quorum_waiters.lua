-- Lists the front of a member's queue. shared/quorum.lua has the keys and the first arguments.
--   ARGV[10] the most waiters to list
-- Returns the reply of list_waiters.lua instead of a vote.

local queue, listed = call('ZRANGE', QUEUE, 0, ARGV[10] - 1, 'WITHSCORES'), {}
for i = 1, #queue, 2 do
  local waiter, last = waiter_of(queue[i]), #listed
  if waiter and now < waiter[HEARTBEAT_DEADLINE] then
    listed[last + 1], listed[last + 2], listed[last + 3] = waiter[WAITER_NAME] or '', 'EXCLUSIVE', tonumber(queue[i + 1])
  end
end
return {now, 'waiters', listed}
