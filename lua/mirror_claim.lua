#!lua flags=allow-oom
-- Copies what a ledger says of a claim, and tells those whom it concerns. One script, because a copy that comes late must not
-- replace a newer one. Runs while memory is short: what a lack of it would leave here is older than what it takes away.
--   KEYS[1] record, KEYS[2] response
--   ARGV[4] the service in which a call waits for the claim in flight to end; '' where none does
--   ARGV[5] the stream that asked for a renewal, '' where none did   ARGV[6] when it was asked, microseconds; 0 for none
--   ARGV[7] when the ledger was asked, by the clock here and not after it: from then all times left and gone by count
--   ARGV[8] version      ARGV[9] epoch         ARGV[10] state (0 to 4)   ARGV[11] token      ARGV[12] fence
--   ARGV[13] last fence  ARGV[14] attempt      ARGV[15] policy           ARGV[16] lease, ms  ARGV[17] retention, ms
--   ARGV[18] lease left  ARGV[19] claimed ago  ARGV[20] renewed ago      ARGV[21] ended ago, '' if it did not
--   ARGV[22] left until it expires             ARGV[23] receipts left    ARGV[24] fingerprint  ARGV[25] operation
--   ARGV[26] holder      ARGV[27] taken over   ARGV[28] checkpoint       ARGV[29] its sequence
--   ARGV[30] 1 where an undo would bring back a laxer policy             ARGV[31] abandon reason
--   ARGV[32] origin      ARGV[33] digest
--   ARGV[34] 0 without a response, 1 with it, 2 with one that is not at hand   ARGV[35] response   ARGV[36] left of it
--   ARGV[37] its status  ARGV[38] the bytes of its body
--   ARGV[39] the ledger's clock when it said so, microseconds
--   ARGV[40] the ledger's ID, 0 if it is not known
--   ARGV[41...] of each spent token: token, reason, left, class, digest
--   then, optionally: the cap on the entry's lifetime, microseconds
--   then, optionally: 'brief' if Redis is short of memory, so that the entry expires within seconds
-- Returns after {now,
--   'mirrored'}
--   'older'}: Redis has what is newer, or says as much; the stream has the lease all the same, and the service is told of the end
--   'foreign'}: the entry was another ledger's; it was replaced unless its version is higher
--   'late'}

local service, owner, owned_at = ARGV[4], ARGV[5], tonumber(ARGV[6])
local version, epoch = tonumber(ARGV[8]), tonumber(ARGV[9])
local option_count = (#ARGV - 40) % 5
local ttl = option_count > 0 and tonumber(ARGV[#ARGV - option_count + 1])
local said_at = math.min(now, ARGV[7])
-- What never was is further away than the beginning of time.
local function left(microseconds) return math.max(0, said_at + microseconds) end
local function ago(microseconds) return math.max(0, said_at - microseconds) end

-- Whatever lies there, expired or not: its version counts. What no script wrote is written over.
local is_ours, old = pcall(function()
  local packed = redis.call('GET', KEYS[1])
  local r = packed and unpacked(packed)
  return r and type(r[SPENT]) == 'table' and r
end)
if not is_ours then old = nil end

-- Since this row was read, a newer one may have been cached and have expired.
if ttl and not old and now >= said_at + ttl then
  redis.call('UNLINK', KEYS[1], KEYS[2])
  return {now, 'older'}
end

local ledger, old_ledger = tonumber(ARGV[40]), old and old[LEDGER] or 0
local is_foreign = ledger ~= 0 and old_ledger ~= 0 and old_ledger ~= ledger
if is_foreign then
  -- A restored ledger has a new ID and may still have to import this entry.
  if old[VERSION] > version then return {now, 'foreign'} end
  old = nil
end

local function watched(r)
  if r[STATE] ~= IN_FLIGHT then return end
  -- An expired lease also has an owner, who is notified of a takeover.
  if owner ~= '' then own(r, OWNER, owner, owned_at) end
  if service ~= '' and now < r[LEASE_END] then watch(r, service) end
end

local function entry_of(record, token)
  for _, entry in ipairs(record[SPENT]) do
    if entry[1] == token then return entry end
  end
end

-- A brief entry still orders concurrent writes and carries subscriptions. Its expiry is handled like an eviction.
local function shorten_if_brief()
  if option_count == 0 or ARGV[#ARGV] ~= 'brief' then return end
  for i = 1, 2 do redis.call('PEXPIREAT', KEYS[i], math.ceil((now + IN_FLIGHT_FOR) / 1000), 'LT') end
end

-- A holder is not notified of a loss that it caused.
local function notify_loss(stream, token, reason)
  if reason == 'TAKEN_OVER' or reason == 'FORCED' then tell_lost(stream, KEYS[1], token, reason) end
end

-- Whether the copy that is there says as much as the same would that is written anew: that it was said just now, until when by a
-- clock that was set since, and the response, which may not have been at hand.
local function says_as_much()
  local is_over = (now >= old[LEASE_END] and now < left(ARGV[18])) or (now >= old[EXPIRES_AT] and now < left(ARGV[22]))
  local is_stale = old[STATE] == IN_FLIGHT and now < old[LEASE_END] and may_have_ended(old)
  local is_bare = ARGV[34] == '1' and old[RESPONSE_KIND] == APART and not redis.call('GET', KEYS[2])
  return old_ledger == ledger and old[EPOCH] >= epoch and not (is_over or is_stale or is_bare or is_to_come(old))
end

if old and (old[VERSION] > version or (old[VERSION] == version and says_as_much())) then
  if old[TOKEN] == ARGV[11] then watched(old) end
  -- The loss was cached before this renewal made its stream the owner.
  local entry = entry_of(old, ARGV[11])
  if entry then notify_loss(owner, ARGV[11], entry[2]) end
  save(old)
  if old[VERSION] == version then shorten_if_brief() end
  return {now, 'older'}
end

-- A service without the ledger had this completed, and the ledger has yet to hear of it. Only an operator's Forget takes it away.
if old and old[VERSION] == 0 and old[STATE] == COMPLETED and now < old[EXPIRES_AT] and tonumber(ARGV[10]) ~= COMPLETED then
  local is_forgotten = false
  for i = 41, #ARGV - 4, 5 do is_forgotten = is_forgotten or ARGV[i] == FORGET_MARK end
  if not is_forgotten then return {now, 'older'} end
end

if old and old[VERSION] == version then epoch = math.max(old[EPOCH], epoch) end
local r = blank()
r[VERSION], r[EPOCH], r[STATE] = version, epoch, tonumber(ARGV[10])
r[TOKEN], r[FENCE], r[LAST_FENCE] = ARGV[11], tonumber(ARGV[12]), tonumber(ARGV[13])
r[ATTEMPT], r[POLICY], r[LEASE], r[RETENTION] = tonumber(ARGV[14]), tonumber(ARGV[15]), ARGV[16] * 1000, ARGV[17] * 1000
r[LEASE_END], r[CLAIMED_AT], r[RENEWED_AT] = left(ARGV[18]), ago(ARGV[19]), ago(ARGV[20])
r[ENDED_AT] = ARGV[21] == '' and 0 or ago(ARGV[21])
r[EXPIRES_AT], r[RECEIPTS_UNTIL] = left(ARGV[22]), left(ARGV[23])
r[FINGERPRINT], r[OPERATION], r[HOLDER], r[TAKEN_OVER] = ARGV[24], ARGV[25], ARGV[26], tonumber(ARGV[27])
r[CHECKPOINT], r[SEQUENCE] = ARGV[28], tonumber(ARGV[29])
-- The ledger alone can undo a grant; all that has to be known here is that.
r[BEFORE] = ARGV[30] == '1' and 'laxer' or ''
r[ABANDON_REASON], r[ORIGIN], r[DIGEST] = ARGV[31], ARGV[32], ARGV[33]
r[AHEAD], r[SAID_AT], r[LEDGER] = ARGV[39] - said_at, said_at, ledger
for i = 41, #ARGV - 4, 5 do
  r[SPENT][#r[SPENT] + 1] = {ARGV[i], ARGV[i + 1], left(ARGV[i + 2]), tonumber(ARGV[i + 3]), ARGV[i + 4]}
end

-- The response.
if ARGV[34] ~= '0' then
  r[RESPONSE_UNTIL], r[RESPONSE_STATUS], r[RESPONSE_BYTES] = left(ARGV[36]), tonumber(ARGV[37]), tonumber(ARGV[38])
end
if ARGV[34] == '1' then
  r[RESPONSE_KIND], r[RESPONSE] = INLINE, ARGV[35]
elseif ARGV[34] == '2' then
  -- Where it is not at hand whoever claims the key asks the ledger for it.
  r[RESPONSE_KIND] = APART
  if old and old[STATE] == COMPLETED and old[FENCE] == r[FENCE] and old[DIGEST] == r[DIGEST] and old[RESPONSE_KIND] ~= NO_RESPONSE then
    r[RESPONSE_KIND], r[RESPONSE] = old[RESPONSE_KIND], old[RESPONSE]
  else
    redis.call('UNLINK', KEYS[2])
  end
end
if ARGV[34] ~= '2' and (not old or old[RESPONSE_KIND] == APART) then redis.call('UNLINK', KEYS[2]) end

-- Those whom it concerns.
if old then
  r[WAITERS] = old[WAITERS]
  for _, entry in ipairs(r[SPENT]) do
    if entry[4] == UNSEEN and not entry_of(old, entry[1]) then tell_waiters(r, 'spent', KEYS[1], entry[1]) end
  end
  if old[STATE] == IN_FLIGHT and r[STATE] == IN_FLIGHT and old[TOKEN] == r[TOKEN] then
    r[OWNER], r[OWNED_AT] = old[OWNER], old[OWNED_AT]
    if find_ended(r) and not find_ended(old) then notify_loss(r[OWNER], r[TOKEN], 'FORCED') end
  elseif old[STATE] == IN_FLIGHT and old[TOKEN] ~= r[TOKEN] then
    local entry = entry_of(r, old[TOKEN])
    notify_loss(old[OWNER], old[TOKEN], entry and entry[2] or 'TAKEN_OVER')
  end
end
if r[STATE] ~= IN_FLIGHT or now >= r[LEASE_END] then tell_of_end(r) end
watched(r)
if ttl then cap_lifetime(r, ttl) end
if now < keep_until(r) then save(r) else redis.call('UNLINK', KEYS[1], KEYS[2]) end
shorten_if_brief()
return {now, is_foreign and 'foreign' or 'mirrored'}
