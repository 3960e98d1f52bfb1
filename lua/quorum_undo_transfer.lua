#!lua flags=allow-oom
-- Returns an undelivered transfer to the old token, and refuses its delayed commits.
-- shared/quorum.lua has the keys, the first arguments and the form of the reply. ARGV[9] is the new token.
--   ARGV[10] the old token   ARGV[11] nonce, or '' for any request, which also spends the new token
--   ARGV[12] attempt, or 0 for the whole request   ARGV[13] 1 if a commit may have been sent
-- Votes 'accepted'.

local from, nonce, attempt, was_sent = ARGV[10], ARGV[11], ARGV[12], ARGV[13] == 1
local function is_meant(record)
  return is_own(record) and (nonce == '' or record[NONCE] == nonce) and (attempt == 0 or record[ATTEMPT] == attempt)
end

-- A renewal clears the nonce.
local source = is_holder() and is_meant(grant) and grant[NONCE] ~= '' and transfer_source(from)
if source then
  local ends_at = grant[ENDS_AT]
  grant = {select(2, struct.unpack(GRANT, source))}
  -- The old token's own lease may have expired during the transfer.
  grant[ENDS_AT] = ends_at
  call('HDEL', LOCK, '!from', from)
  call('HSET', LOCK, '!active', pack_activity(other_activity(call('HGET', LOCK, '!active'), false)))
end
if nonce ~= '' then
  if was_sent then spend(undo_field(nonce, attempt), RELEASED, true) end
elseif not (is_holder() or spent()) then
  spend(token, RELEASED, true)
end
if is_meant(reservation) then
  reservation = nil
  -- A release during the reservation has woken nobody.
  wake_next()
end
save()
return vote('accepted')
