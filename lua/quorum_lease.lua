#!lua flags=allow-oom
-- Reads or changes the lease of a token that holds the lock. An expired lease is never revived.
-- shared/quorum.lua has the keys, the first arguments and the form of the reply.
--   ARGV[10] 'read', 'renew', 'detach' it from the stream, 'end' it if the stream owns it, or 'confirm' that a majority has it
--   ARGV[11] the lease for 'renew', or 0 for that of the acquisition; for 'confirm', how long a majority has the fence ARGV[12],
--     counted from the time ARGV[13]
--   ARGV[12] for 'renew', 1 if lock_delay may be reduced to fit the maximum
-- Votes:
--   'holding', for 'read' 1 if the stream owns the lease, and otherwise how long a majority is confirmed to have the grant
--   'too_long': the new lease plus lock_delay exceeds the maximum
--   NOT_FOUND, RELEASED, FORCED, TAKEN_OVER, LEASE_OVER, ADOPTED, with 1 if a stream may have ended the lease early

local action, stream, stamp = ARGV[10], ARGV[7], tonumber(ARGV[8])
local confirmation, ended, activity = unpack(call('HMGET', LOCK, '!held', '!ended', '!active'))
local function record_end() call('HSET', LOCK, '!ended', '!' .. token) end

if not is_holder() then
  local reason = spent() or 'NOT_FOUND'
  if action == 'end' and (reason == 'NOT_FOUND' or reason == 'LEASE_OVER') then
    record_end()
    save()
  end
  return vote(reason, ended == '!' .. token and 1 or 0, queue_length())
end
if action == 'read' then return vote('holding', grant[OWNER] == stream and 1 or 0) end

local held_fence, held_until = string.match(confirmation or '', '(%d+) (%d+)')
local confirmed_for = tonumber(held_fence) == grant[FENCE] and math.max(0, held_until - now) or 0
if action == 'confirm' and ARGV[12] == grant[FENCE] then
  local ends_at = math.min(now, ARGV[13]) + ARGV[11]
  if ends_at > now + confirmed_for then call('HSET', LOCK, '!held', text(ARGV[12]) .. ' ' .. text(ends_at)) end
elseif action == 'renew' then
  local lease = ARGV[11] > 0 and ARGV[11] or grant[LEASE]
  if lease + (ARGV[12] == 1 and 0 or grant[DELAY]) > max_lease then return vote('too_long') end
  grant[DELAY] = math.min(grant[DELAY], max_lease - lease)
  grant[NONCE], grant[ENDS_AT] = '', math.max(grant[ENDS_AT], now + lease)
  own(grant, OWNER, stream, stamp)
  if ended then call('HDEL', LOCK, '!ended') end
elseif action == 'detach' then
  grant[NONCE] = ''
  disown(grant, OWNER, stream, stamp)
elseif action == 'end' and grant[OWNER] == stream then
  grant[ENDS_AT], grant[OWNER] = now, ''
  record_end()
  wake_next()
end
if action == 'renew' or action == 'detach' then call('HSET', LOCK, '!active', pack_activity(other_activity(activity, true))) end
save()
return vote('holding', confirmed_for)
