#!lua flags=allow-oom
-- Moves a live grant to a new token. Waiters never see the lock free. shared/lock_record.lua has the keys.
--   ARGV[4] the token that holds the lock   ARGV[5] the new token   ARGV[6] nonce of the call   ARGV[7] holder
--   ARGV[8] lease, ms; '' for that of the acquisition   ARGV[9] the call's origin, or ''   ARGV[10] lock_delay if it has none, ms
-- Returns after {now,
--   'acquired', already_held, fence, lease_end, hold_until, lock_delay, mode, max_holders}
--   'lost', reason}: NOT_FOUND, RELEASED, TAKEN_OVER, LEASE_OVER, FORCED, ADOPTED
--   'in_use'}: the new token holds the lock through another call, or waits for it
--   'late'}

local from, token, nonce = ARGV[4], ARGV[5], ARGV[6]
-- Matches no call, so the server cannot roll the grant back. Unlike after a renewal, the client still can.
local RETRIED = '!'

local h = holder_of(token)
local reason = spent(token, h)
if reason then return {now, 'lost', reason} end
local is_new = not is_live(h)
if waiter_of(token) or not (is_new or h[SOURCE_TOKEN] == from) then return {now, 'in_use'} end

if is_new then
  local source
  source, reason = holding(from)
  if not source then return {now, 'lost', reason} end
  remove(from, source)
  spend(from, 'A', source[LEASE_END] + memory)
  tell_lost(source[OWNER], KEYS[2], from, 'ADOPTED')
  source[NONCE], source[OWNER], source[SOURCE_TOKEN], source[SOURCE] = '', '', nil, nil

  h = {unpack(source)}
  h[FENCE], h[NONCE], h[HOLDER] = mint(tonumber(redis.call('HGET', SPENT, LAST_FENCE) or source[FENCE])), nonce, ARGV[7]
  if ARGV[8] ~= '' then h[LEASE] = ARGV[8] * 1000 end
  if h[DELAY] == 0 then h[DELAY] = ARGV[10] * 1000 end
  h[ORIGIN], h[SOURCE_TOKEN], h[SOURCE] = ARGV[9] ~= '' and ARGV[9], from, source
  redis.call('HSET', SPENT, LAST_FENCE, text(h[FENCE]))
  if h[LIMIT] > 0 then redis.call('ZADD', LIMITS, h[LIMIT], token) end
elseif h[NONCE] ~= nonce and h[NONCE] ~= '' then
  h[NONCE] = RETRIED
end
h[LEASE_END] = math.max(h[LEASE_END], now + h[LEASE])
put(token, h)
keep()
return {now, 'acquired', h[NONCE] == nonce and 0 or 1, h[FENCE], h[LEASE_END], h[HOLD_UNTIL], h[DELAY], h[MODE], h[LIMIT]}
