-- Acquires a lock, or waits in turn for it. One script, because between the look at the holders and the queue and the grant
-- nobody else may be granted it.
--   KEYS[1] holders, KEYS[2] ends, KEYS[3] limits, KEYS[4] spent, KEYS[5] live, KEYS[6] queue, KEYS[7] waiters, KEYS[8] deadlines
--   ARGV[4] token      ARGV[5] nonce of the call   ARGV[6] holder   ARGV[7] lease, ms   ARGV[8] mode: EXCLUSIVE or SHARED
--   ARGV[9] max_holders, 0 for none                ARGV[10] hold_at_least, ms           ARGV[11] lock_delay, ms
--   ARGV[12] 'no' to be answered at once; 'join' to wait in turn; 'last' to be answered at once and wait no longer
--   ARGV[13] the service that speaks for the waiter   ARGV[14] the ticket that it had; 0 for none
--   ARGV[15] 1 if Redis was away a moment ago, as far as the service can tell
--   ARGV[16] 1 if 'acquired' should end with the ticket that an earlier call of the token left in the queue
--   ARGV[17] the call's origin, if it is traced. Trailing arguments may be absent
-- Returns after {now,
--   'acquired', already_held, fence, lease_end, {held, ...}}: the token holds the lock
--   'held', queue_length, changes_at, {holder, fence, mode, acquired_at, lease_end, ...}, {held, ...}}: others hold it, at most
--     ten of them listed, or others wait for it
--   'queued', queue_length, changes_at, {...}, {held, ...}, ticket, 1 if it is the first}: the same, and the token waits in turn
--   'lost', reason}: the token is spent: RELEASED, TAKEN_OVER, LEASE_OVER, FORCED, ADOPTED
--   'other_mode'}: the token holds the lock, or waits for it, in another mode
--   'late'}
-- The list of {held, ...} says for how long each lease held the lock that was found to be over here.
-- For a sampled call, 'queued' goes on with the number of waiters ahead. Any of the first three may then end with
-- {origin, holder, fence, role, ...}: the holders that block a sampled call, and the expired ones that were removed.

local token, nonce, lease, mode, max_holders = ARGV[4], ARGV[5], ARGV[7] * 1000, ARGV[8], tonumber(ARGV[9])
local how, service, origin = ARGV[12], ARGV[13], ARGV[17]
local is_sampled = origin and #origin > 16

local function acquired(h, already_held, held) return {now, 'acquired', already_held, h[FENCE], h[LEASE_END], held} end

local function grant()
  local last = redis.call('HMGET', SPENT, LAST_FENCE, LAST_GRANT)
  local h = new_holder(last, ARGV[2], nonce, ARGV[6], ARGV[7], mode, max_holders, ARGV[10], ARGV[11])
  h[ORIGIN] = origin
  put(token, h)
  if max_holders > 0 then redis.call('ZADD', LIMITS, max_holders, token) end
  redis.call('HSET', SPENT, LAST_FENCE, text(h[FENCE]), LAST_GRANT, text(h[ACQUIRED_AT]))
  return h
end

-- Mostly nobody holds the lock or waits for it, and one look at all those keys says so.
local is_known = redis.call('EXISTS', HOLDERS, ENDS, LIMITS, LIVE, QUEUE, WAITERS, DEADLINES) > 0
local h = is_known and holder_of(token) or nil
local reason = spent(token, h)
if reason then return {now, 'lost', reason} end
if is_full and (is_live(h) or ARGV[14] ~= '0' or waiter_of(token)) then allow_when_full() end
if not is_known then
  h = grant()
  keep()
  return acquired(h, 0, {})
end

if is_live(h) then
  if h[MODE] ~= mode then return {now, 'other_mode'} end
  -- The same nonce is the same call, sent again by the service after its connection broke.
  local same_call = h[NONCE] == nonce
  if not same_call then h[NONCE] = '' end
  h[LEASE_END] = math.max(h[LEASE_END], now + lease)
  put(token, h)
  keep()
  return acquired(h, same_call and 0 or 1, {})
end

drop_silent(ARGV[15] == '1')
local w = waiter_of(token)
if w and w[WANTED_MODE] ~= mode then return {now, 'other_mode'} end
local cleared, held, traced = clear_ended(is_sampled)
local first = head()

-- While others wait nobody goes past them. The later call of a token has its place: the earlier one gets nothing any more.
local lost_its_place = w and w[CALL] ~= nonce and (how == 'last' or ARGV[14] ~= '0')
local is_in_turn = not first or first == token
if lost_its_place or not (is_in_turn and is_free_for(mode, max_holders)) then
  local ticket
  local changed = cleared > 0
  if how == 'join' and not lost_its_place then
    ticket = tonumber(redis.call('ZSCORE', QUEUE, token) or ARGV[14])
    if ticket == 0 then ticket = new_ticket() end
    stand_in_queue(token, ticket, {nonce, service, mode, max_holders, ARGV[6]})
    -- The later call of a token takes its place over.
    if w and w[CALL] ~= nonce then tell_service(w[SERVICE], 'taken', KEYS[2], token, w[CALL]) end
    first = first_waiter()
    changed = true
  elseif how == 'last' and w and not lost_its_place then
    leave_queue(token)
    if first == token then wake_next() end
    changed = true
  end
  local is_first = ticket and first == token
  local changes = now
  if not is_free_for(mode, max_holders) then
    changes = changes_at(mode)
  elseif not is_first then
    -- It is on its way to the first in the queue, and nobody knows how long that will hold it.
    changes = now + HANDOVER_RETRY
  end
  if changed then keep() end
  tell_ended()
  local answer = {now, ticket and 'queued' or 'held', waiting(), changes, live_holders(10), held}
  if ticket then answer[7], answer[8] = ticket, is_first and 1 or 0 end
  if is_sampled then
    if ticket then answer[9] = redis.call('ZCOUNT', QUEUE, '-inf', '(' .. text(ticket)) end
    add_blocking(traced, 10)
  end
  if traced[1] then answer[#answer + 1] = traced end
  return answer
end

-- An eviction, or somebody's hand, may have taken the ends alone: whoever held the lock by then is known by the others, and would go on
-- beside this one.
if nobody_counts and cleared < CLEARED_AT_ONCE and redis.call('EXISTS', HOLDERS) == 1 then
  redis.call('UNLINK', HOLDERS, LIMITS, LIVE)
end
h = grant()
local reply = acquired(h, 0, held)
if w and tonumber(ARGV[16]) == 1 then reply[7] = tonumber(redis.call('ZSCORE', QUEUE, token)) end
if traced[1] then reply[#reply + 1] = traced end
if w or first then leave_queue(token) end
if w and w[CALL] ~= nonce then tell_service(w[SERVICE], 'taken', KEYS[2], token, w[CALL]) end
find_ended()
tell_ended()
-- Readers in a row come in together, and whoever is the next for a writer has to know until when this one may hold it.
if first then wake_next() end
keep()
return reply
