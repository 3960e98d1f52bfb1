-- Lists the front of a lock's queue. shared/lock_record.lua has the keys.
--   ARGV[4] the most waiters to list
-- Returns {now, 'waiters', {holder, mode, ticket, ...}}, or {now, 'late'}.

local queue, listed = redis.call('ZRANGE', QUEUE, 0, ARGV[4] - 1, 'WITHSCORES'), {}
for i = 1, #queue, 2 do
  local w, last = waiter_of(queue[i]), #listed
  if w and now < tonumber(redis.call('ZSCORE', DEADLINES, queue[i]) or 0) then
    listed[last + 1], listed[last + 2], listed[last + 3] = w[WAITER_NAME] or '', w[WANTED_MODE], tonumber(queue[i + 1])
  end
end
return {now, 'waiters', listed}
