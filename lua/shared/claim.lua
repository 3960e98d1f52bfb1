-- Helpers for the general path of the claim scripts. claim_record.lua has the stored format.

local SPENT_KEPT = 16
-- Spent tokens are counted by class, so that no number of tokens that never were granted pushes out a real one. The
-- third class has one entry under a name that no token can have: an operator's Forget, which no receipt outlives.
local UNSEEN, GRANTED, FORGOTTEN = 0, 1, 2
local FORGET_MARK = '!forgotten'
-- The class of a token whose grant an operator ended. Unlike a GRANTED one, it stays spent if a takeover is rolled back.
local ENDED = 3
-- For how long a service is told of the end after it asked to be, and how much of that is left when it is asked for anew.
local TOLD_FOR, TOLD_ANEW = 8000000, 4000000

local function unpacked(packed)
  local r = cmsgpack.unpack(packed)
  r[OWNER], r[OWNED_AT] = r[OWNER] or '', r[OWNED_AT] or 0
  r[WAITERS] = r[WAITERS] or {}
  r[VERSION], r[EPOCH], r[AHEAD] = r[VERSION] or 0, r[EPOCH] or 0, r[AHEAD] or 0
  r[SAID_AT] = r[SAID_AT] or 0
  return r
end

-- Until when anything about the key has to be known.
local function keep_until(r)
  local grant_ended = r[ENDED_AT] > 0 and r[ENDED_AT] or r[LEASE_END]
  local latest = grant_ended + memory
  if r[STATE] ~= NONE then latest = math.max(latest, r[EXPIRES_AT]) end
  for _, entry in ipairs(r[SPENT]) do latest = math.max(latest, entry[3]) end
  return latest
end

-- The record and its state now. Expiry is judged by the stored times, not by what Redis has removed: an
-- expired record has the state NONE, while r[STATE] still says what it was.
local function load()
  local packed = redis.call('GET', KEYS[1])
  if not packed then return nil, NONE end
  local r = unpacked(packed)
  if now >= keep_until(r) then return nil, NONE end
  local remembered = {}
  for _, entry in ipairs(r[SPENT]) do
    if now < entry[3] then remembered[#remembered + 1] = entry end
  end
  r[SPENT] = remembered
  if now >= r[EXPIRES_AT] then return r, NONE end
  return r, r[STATE]
end

-- The same for what is decided here. A ledger's copy is not: a service that does not know of the ledger must leave it alone.
local function load_to_decide()
  local r, state = load()
  if r and r[VERSION] > 0 then error({err = 'LEDGERED a ledger decides what becomes of this claim'}) end
  return r, state
end

-- Whether the grant is uncertain, or will be if its holder stops.
local function is_open(r)
  return r[POLICY] == MARK_UNCERTAIN and r[VERSION] == 0 and (r[STATE] == IN_FLIGHT or r[STATE] == GIVEN_UP)
end

-- Adds an open grant to the index, or removes one that has ended. No transition may fail because of the index.
local function update_index(r, has_ended)
  if r[POLICY] ~= MARK_UNCERTAIN or r[VERSION] > 0 then return end
  local index, entry = KEYS[3] or 'cl:u', KEYS[1] .. text(r[FENCE])
  if has_ended or not is_open(r) then
    redis.pcall('ZREM', index, entry)
  elseif now < r[EXPIRES_AT] then
    -- An empty entry keeps the single index from being deleted with its last claim, until read_index removes it. While it is
    -- there, the index already has a TTL.
    if KEYS[3] then
      redis.pcall('ZADD', index, text(r[EXPIRES_AT]), entry)
    elseif redis.pcall('ZADD', index, text(r[EXPIRES_AT]), entry, '0', '') ~= 2 then
      return
    end
    redis.pcall('PEXPIREAT', index, text(math.ceil(r[EXPIRES_AT] / 1000) + INDEX_MARGIN_MS), 'NX')
  end
end

-- The PXAT of a key that is needed until `time`. A cache entry may expire earlier, but its stored times do not change.
local function key_expiry(r, time)
  return text(math.ceil(math.min(time, r[CACHED_UNTIL] or time) / 1000))
end

-- Caps the lifetime of a cache entry. That of a claim in flight outlasts its lease, because it carries the subscriptions.
local function cap_lifetime(r, ttl)
  r[LATE_CALL], r[CACHED_UNTIL] = 0, math.max(now, r[STATE] == IN_FLIGHT and r[LEASE_END] or 0) + ttl
  if r[RESPONSE_KIND] == APART then redis.call('PEXPIREAT', KEYS[2], key_expiry(r, r[RESPONSE_UNTIL])) end
end

local function save(r)
  local latest = keep_until(r)
  if r[RESPONSE_KIND] == INLINE and (r[RESPONSE_UNTIL] < latest or #r[RESPONSE] > LARGEST_INLINE) then
    -- A response must not lie about for longer than was asked, whatever else is remembered of the key.
    redis.call('SET', KEYS[2], r[RESPONSE], 'PXAT', key_expiry(r, r[RESPONSE_UNTIL]))
    r[RESPONSE_KIND], r[RESPONSE] = APART, ''
  end
  redis.call('SET', KEYS[1], cmsgpack.pack(r), 'PXAT', key_expiry(r, latest))
  update_index(r)
end

-- Why a token can hold the key no more, and what it completed; nil for one that may. The last holder of a
-- record that expired is spent too, unless its lease just ran out.
local function spent(r, token)
  if not r then return nil end
  for _, entry in ipairs(r[SPENT]) do
    if entry[1] == token then return entry[2], entry[5] end
  end
  if token == r[TOKEN] and now >= r[EXPIRES_AT] and now < r[ENDED_AT] + memory then
    if r[STATE] == COMPLETED then return 'COMPLETED', r[DIGEST] end
    if r[STATE] == GIVEN_UP then return 'RELEASED', '' end
  end
  return nil
end

-- The position of the holder's token in r[SPENT], if an operator has ended the grant in flight.
local function find_ended(r)
  for i, entry in ipairs(r[SPENT]) do
    if r[STATE] == IN_FLIGHT and entry[1] == r[TOKEN] and entry[4] == ENDED then return i end
  end
end

local function spend(r, token, reason, until_time, class, digest)
  if token == '' or until_time <= now then return end
  local alike = 0
  for _, entry in ipairs(r[SPENT]) do
    if entry[4] == class then alike = alike + 1 end
  end
  if alike >= SPENT_KEPT then
    for i, entry in ipairs(r[SPENT]) do
      if entry[4] == class then table.remove(r[SPENT], i) break end
    end
  end
  r[SPENT][#r[SPENT] + 1] = {token, reason, until_time, class, digest or ''}
end

-- Has a service told when the claim in flight ends. Returns whether that changed the record: those that wait for long, or
-- are many, shall not write it all the time.
local function watch(r, service)
  local others = {}
  for _, waiter in ipairs(r[WAITERS]) do
    if waiter[1] == service and now + TOLD_ANEW < waiter[2] and waiter[2] <= now + TOLD_FOR then return false end
    if waiter[1] ~= service and now < waiter[2] then others[#others + 1] = waiter end
  end
  others[#others + 1] = {service, now + TOLD_FOR}
  r[WAITERS] = others
  return true
end

local function tell_waiters(r, ...)
  for _, waiter in ipairs(r[WAITERS]) do tell_service(waiter[1], ...) end
end

-- The claim in flight ended, or may be taken now: tells the services where somebody waits for that.
local function tell_of_end(r)
  tell_waiters(r, 'ended', KEYS[1])
  r[WAITERS] = {}
end

-- Whether a ledger's copy may say that a claim is in flight which has ended: nobody could copy that, or an application ended it
-- in a transaction of its own. So it counts for a moment only.
local IN_FLIGHT_FOR = 2000000
local function may_have_ended(r)
  return r[VERSION] > 0 and now > r[SAID_AT] + IN_FLIGHT_FOR
end

-- Whether a ledger's copy was made in a time to come: the clock was set back since, and all would last longer than it may.
local function is_to_come(r)
  return r[VERSION] > 0 and now < r[SAID_AT]
end

-- When a record that is not completed expires.
local function expiry(r, max_retention)
  local retention = r[RETENTION]
  if r[POLICY] == MARK_UNCERTAIN and (r[STATE] ~= ABANDONED or r[TAKEN_OVER] == 1) then
    retention = math.max(retention, max_retention)
  end
  return r[LEASE_END] + retention
end

-- A call of the holder's: whoever makes it has heard of the grant, which can no longer be undone.
local function heard(r)
  r[NONCE], r[BEFORE] = '', ''
end

-- An operator may have inspected the grant since its lease ended, and the fencing token does not reveal this call.
local function note_late_call(r)
  if r[LEASE_END] > 0 and now >= r[LEASE_END] then r[LEDGER], r[LATE_CALL] = r[LEDGER] or 0, 1 end
end

local function extend(r, lease, max_retention)
  note_late_call(r)
  r[LEASE_END] = math.max(r[LEASE_END], now + lease)
  r[RENEWED_AT] = now
  r[EXPIRES_AT] = expiry(r, max_retention)
end

-- Why a token does not hold the key; nil for the one that does. `state` is that now.
local function loss(r, state, token)
  if state == COMPLETED then return 'COMPLETED' end
  local reason = spent(r, token)
  if reason then return reason end
  if state == NONE or state == ABANDONED then return 'NOT_FOUND' end
  if r[TOKEN] ~= token then return 'TAKEN_OVER' end
  if state == GIVEN_UP then return 'RELEASED' end
  return nil
end

-- Whether a stored hash is one of those in ARGV from `first` on: the same under one key or another.
local function is_one_of(stored, first)
  for i = first, #ARGV do
    if ARGV[i] == stored then return true end
  end
  return false
end

local function drop_response(r)
  if r[RESPONSE_KIND] == APART then redis.call('UNLINK', KEYS[2]) end
  r[RESPONSE_KIND], r[RESPONSE], r[RESPONSE_UNTIL] = NO_RESPONSE, '', 0
  r[RESPONSE_STATUS], r[RESPONSE_BYTES] = 0, 0
end

-- Completes the record from now on; `response` is nil where only the fact is remembered.
local function complete(r, retention, response, digest)
  r[STATE], r[ENDED_AT], r[EXPIRES_AT], r[RETENTION] = COMPLETED, now, now + retention, retention
  r[TAKEN_OVER], r[CHECKPOINT], r[SEQUENCE] = 0, '', 0
  r[OWNER], r[OWNED_AT] = '', 0
  heard(r)
  tell_of_end(r)
  drop_response(r)
  r[DIGEST] = digest
  if response then
    r[RESPONSE_KIND], r[RESPONSE] = INLINE, response.bytes
    r[RESPONSE_UNTIL] = now + math.min(response.retention or retention, retention)
    r[RESPONSE_STATUS], r[RESPONSE_BYTES] = response.status, response.size
  end
end

-- What an operator sees; state '' where the key is not known.
local function describe(r, state)
  if state == NONE then return {''} end
  local name = 'COMPLETED'
  if state == ABANDONED then
    name = 'ABANDONED'
  elseif state == IN_FLIGHT and now < r[LEASE_END] then
    name = 'IN_FLIGHT'
  elseif state == IN_FLIGHT or state == GIVEN_UP then
    name = r[POLICY] == MARK_UNCERTAIN and 'UNCERTAIN' or 'LEASE_OVER'
  end
  local completed_at = state == COMPLETED and r[ENDED_AT] or 0
  local lease_end = state == IN_FLIGHT and r[LEASE_END] or 0
  local kept = r[RESPONSE_KIND] ~= NO_RESPONSE and now < r[RESPONSE_UNTIL]
  return {
    name, r[OPERATION], r[ATTEMPT], r[FENCE], r[HOLDER], r[POLICY], r[CLAIMED_AT], r[RENEWED_AT], completed_at,
    lease_end, r[EXPIRES_AT], r[RESPONSE_STATUS], kept and r[RESPONSE_BYTES] or 0, #r[CHECKPOINT],
    r[TAKEN_OVER], r[ABANDON_REASON], r[ORIGIN],
    -- What it was sealed with takes room, too, which its first byte says.
    string.byte(r[CHECKPOINT]) or 0, find_ended(r) and 1 or 0,
  }
end

-- Identifies what an operator inspected. `name` is the state as `describe` reports it.
local function etag(r, name)
  local fields = {KEYS[1], name, r[FENCE], r[LEASE_END], r[RENEWED_AT], r[ENDED_AT], r[RESPONSE_UNTIL], r[DIGEST], r[CHECKPOINT]}
  return string.sub(redis.sha1hex(cmsgpack.pack(fields)), 1, 16)
end
