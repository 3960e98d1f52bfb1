#!lua flags=allow-oom
-- Returns an undelivered transfer to the token that it came from. shared/lock_record.lua has the keys.
--   ARGV[4] the token that held the lock   ARGV[5] the new token
--   ARGV[6] nonce of the call to roll back; '' for any call, at the client's request, which also spends the new token
-- Returns after {now,
--   'undone'}: only the fencing token stays used
--   'kept'}: there is no such transfer, or its grant was delivered or has ended
--   'late'}

local from, token, nonce = ARGV[4], ARGV[5], ARGV[6]

local h = holder_of(token)
local is_undone = is_live(h) and h[SOURCE_TOKEN] == from and h[NONCE] ~= '' and (nonce == '' or nonce == h[NONCE])
if is_undone then
  remove(token, h)
  local source = h[SOURCE]
  -- The source's own lease may have expired during the transfer.
  source[LEASE_END] = h[LEASE_END]
  redis.call('HDEL', SPENT, from)
  if source[LIMIT] > 0 then redis.call('ZADD', LIMITS, source[LIMIT], from) end
  put(from, source)
end
if nonce == '' and (is_undone or not (h or spent(token))) then spend(token, 'U', now + memory) end
keep()
return {now, is_undone and 'undone' or 'kept'}
