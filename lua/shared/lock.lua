-- Helpers for the general path of the lock scripts. lock_record.lua has the stored format.

local HOLDERS, ENDS, LIMITS, SPENT, LIVE, QUEUE, WAITERS, DEADLINES

-- How many expired holders one script clears away, so that none takes long.
local CLEARED_AT_ONCE = 100
-- How many spent tokens a trim keeps. Tokens that were never granted are counted separately, so that they cannot evict real ones.
local SPENT_GRANTED, SPENT_UNSEEN = 100, 16

local function is_live(h) return h ~= nil and h[RELEASED] == 0 and now < h[LEASE_END] end

local function counts_until(h)
  if h[RELEASED] == 1 then return h[HOLD_UNTIL] end
  return math.max(h[HOLD_UNTIL], h[LEASE_END] + h[DELAY])
end

-- The exclusive holder, beside whom nobody else counts, as soon as a script comes across it; false where it is known that
-- nobody counts at all. What is known need not be looked for.
local sole

-- Whether a script wrote down a holder, or somebody who waits.
local has_put, has_queued

local function is_sole(h) return h[MODE] == EXCLUSIVE and now < counts_until(h) end

local function holder_of(token)
  local packed = redis.call('HGET', HOLDERS, token)
  if not packed then return nil end
  local h = cmsgpack.unpack(packed)
  h[OWNER], h[OWNED_AT] = h[OWNER] or '', h[OWNED_AT] or 0
  if is_sole(h) then sole = h end
  return h
end

local function put(token, h)
  redis.call('HSET', HOLDERS, token, cmsgpack.pack(h))
  redis.call('ZADD', ENDS, text(counts_until(h)), token)
  if h[RELEASED] == 1 then
    redis.call('ZREM', LIVE, token)
  else
    redis.call('ZADD', LIVE, text(h[LEASE_END]), token)
  end
  sole = is_sole(h) and h or nil
  has_put = true
end

-- Takes a holder away, `h` as far as it is known.
local function remove(token, h)
  redis.call('HDEL', HOLDERS, token)
  redis.call('ZREM', ENDS, token)
  redis.call('ZREM', LIVE, token)
  if not h or h[LIMIT] > 0 then redis.call('ZREM', LIMITS, token) end
  if sole and sole == h then sole = false else sole = nil end
end

-- Spent tokens are '<letter> <until> <lease_end>'. The letter: R released, F forced, L its lease ended, U never
-- seen before it was released, A transferred to another token.
local REASONS = {R = 'RELEASED', F = 'FORCED', U = 'RELEASED', A = 'ADOPTED'}

local function drop_oldest_spent()
  local all = redis.call('HGETALL', SPENT)
  local granted, unseen, until_of, is_ordered = {}, {}, {}, true
  for i = 1, #all, 2 do
    local letter, until_time = string.match(all[i + 1], '^(%u) (%d+)')
    if letter then
      local token, class = all[i], letter == 'U' and unseen or granted
      local previous = class[#class]
      class[#class + 1], until_of[token] = token, tonumber(until_time)
      if previous and until_of[token] < until_of[previous] then is_ordered = false end
    end
  end
  local dropped = {}
  local function keep_newest(class, most)
    -- A compact hash lists its fields in insertion order, which is normally the order of expiry.
    if not is_ordered then table.sort(class, function(a, b) return until_of[a] < until_of[b] end) end
    for i, token in ipairs(class) do
      if #class - i < most and now < until_of[token] then break end
      dropped[#dropped + 1] = token
    end
  end
  keep_newest(granted, SPENT_GRANTED)
  keep_newest(unseen, SPENT_UNSEEN)
  if dropped[1] then redis.call('HDEL', SPENT, unpack(dropped)) end
end

local function spend(token, letter, until_time, lease_end)
  redis.call('HSET', SPENT, token, letter .. ' ' .. text(until_time) .. ' ' .. text(lease_end or 0))
  if redis.call('HLEN', SPENT) > SPENT_MOST then drop_oldest_spent() end
end

local function last_grant() return tonumber(redis.call('HGET', SPENT, LAST_GRANT) or 0) end

-- Nobody may renew a lease that ended, whether or not somebody acquired the lock since.
local function lease_over_reason(lease_end)
  return last_grant() >= lease_end and 'TAKEN_OVER' or 'LEASE_OVER'
end

-- Why a token can no longer hold the lock, with the letter of its entry; nil for one that does or may.
local function spent(token, h)
  -- Its token may have an expired entry, which a clock that jumps backward would revive.
  if is_live(h) then return nil end
  -- However many were spent since, a holder that was released is one for as long as hold_at_least runs.
  if h and h[RELEASED] == 1 and now < h[HOLD_UNTIL] then return 'RELEASED', 'R' end
  local entry = redis.call('HGET', SPENT, token)
  if entry then
    local letter, until_time, lease_end = string.match(entry, '^(%u) (%d+) (%d+)$')
    if now < tonumber(until_time) then
      return REASONS[letter] or lease_over_reason(tonumber(lease_end)), letter
    end
  end
  if h and h[RELEASED] == 0 and now >= h[LEASE_END]
    and now < math.max(h[LEASE_END] + memory, counts_until(h)) then
    return lease_over_reason(h[LEASE_END]), 'L'
  end
  return nil
end

-- The live holder that a token names; nil for one that does not hold the lock, with the reason.
local function holding(token)
  local h = holder_of(token)
  local reason = spent(token, h)
  if reason then return nil, reason end
  if not is_live(h) then return nil, 'NOT_FOUND' end
  return h
end

-- Those whose lease ended and whose streams are to be told so, once it is known whether somebody acquired the lock since.
local to_be_told

local function tell_later(token, h)
  if h[OWNER] ~= '' then to_be_told[#to_be_told + 1] = {h[OWNER], token, h[LEASE_END]} end
end

local function tell_ended()
  for _, ended in ipairs(to_be_told) do
    tell_lost(ended[1], KEYS[2], ended[2], lease_over_reason(ended[3]))
  end
end

-- How long a holder that nobody released has held the lock.
local function held_for(h) return math.max(0, math.min(now, h[LEASE_END]) - h[ACQUIRED_AT]) end

-- Adds a holder to a list for tracing (src/store/lock_traces.rs). `role` is BLOCKS, EXPIRED or FORCED.
-- EXPIRED becomes UNUSED for a throttle: a grant that was never renewed or transferred, and lacks a renewed lease's default delay.
local function add_traced(list, h, role)
  if role == 'EXPIRED' and h[NONCE] ~= '' and not h[SOURCE_TOKEN] and h[DELAY] == 0 then role = 'UNUSED' end
  local last = #list
  list[last + 1], list[last + 2], list[last + 3], list[last + 4] = h[ORIGIN] or '', h[HOLDER], h[FENCE], role
end

-- Adds up to `most` holders that block others, including those whose lease has ended.
local function add_blocking(list, most)
  for _, token in ipairs(redis.call('ZREVRANGEBYSCORE', ENDS, '+inf', '(' .. text(now), 'LIMIT', 0, most)) do
    local h = holder_of(token)
    if h then add_traced(list, h, 'BLOCKS') end
  end
  return list
end

-- Clears away holders that no longer count, and remembers those whose lease ended. Returns how many they were, and for how
-- long those held the lock, and a list for tracing: those that have an origin, or all if `is_sampled`.
local function clear_ended(is_sampled)
  local held, traced = {}, {}
  local ended = redis.call('ZRANGEBYSCORE', ENDS, '-inf', text(now), 'LIMIT', '0', CLEARED_AT_ONCE)
  for _, token in ipairs(ended) do
    local h = holder_of(token)
    remove(token, h)
    if h and h[RELEASED] == 0 then
      held[#held + 1] = held_for(h)
      tell_later(token, h)
      if h[ORIGIN] or is_sampled then add_traced(traced, h, 'EXPIRED') end
      if now < h[LEASE_END] + memory then spend(token, 'L', h[LEASE_END] + memory, h[LEASE_END]) end
    end
  end
  return #ended, held, traced
end

-- Finds those whose lease ended and who count on. Each is looked at once, since no cost may grow with their number.
local function find_ended()
  for _, token in ipairs(redis.call('ZRANGEBYSCORE', LIVE, '-inf', text(now), 'LIMIT', '0', CLEARED_AT_ONCE)) do
    redis.call('ZREM', LIVE, token)
    local h = holder_of(token)
    if h and h[OWNER] ~= '' then
      tell_later(token, h)
      h[OWNER] = ''
      redis.call('HSET', HOLDERS, token, cmsgpack.pack(h))
    end
  end
end

-- How many count now, and whether one of them is exclusive: then it is the only one.
local function counting()
  if sole ~= nil then return sole and 1 or 0, sole ~= false end
  local last = redis.call('ZREVRANGE', ENDS, '0', '0', 'WITHSCORES')
  if not last[1] or tonumber(last[2]) <= now then return 0, false end
  local h = holder_of(last[1])
  if h and h[MODE] == EXCLUSIVE then return 1, true end
  return redis.call('ZCOUNT', ENDS, '(' .. text(now), '+inf'), false
end

-- The smallest limit that one of those that count named; 0 for none. Where the first has ended, so may have any
-- number of others: they are taken off in bunches, each once.
local function smallest_limit()
  local at_once = 1
  while true do
    local first = redis.call('ZRANGE', LIMITS, 0, at_once - 1, 'WITHSCORES')
    if #first == 0 then return 0 end
    local tokens, ended, limit = {}, {}, nil
    for i = 1, #first, 2 do tokens[#tokens + 1] = first[i] end
    local ends = redis.call('ZMSCORE', ENDS, unpack(tokens))
    for i, token in ipairs(tokens) do
      if ends[i] and now < tonumber(ends[i]) then
        limit = tonumber(first[2 * i])
        break
      end
      ended[#ended + 1] = token
    end
    if #ended > 0 then redis.call('ZREM', LIMITS, unpack(ended)) end
    if limit then return limit end
    at_once = CLEARED_AT_ONCE
  end
end

-- When the last of those that count ends, or has ended; 0 where there is none.
local function last_end()
  if sole ~= nil then return sole and counts_until(sole) or 0 end
  local last = redis.call('ZREVRANGE', ENDS, '0', '0', 'WITHSCORES')
  return last[2] and tonumber(last[2]) or 0
end

-- Whether a look at those that count found nobody.
local nobody_counts

-- Whether nobody who counts stands in the way of a request.
local function is_free_for(mode, max_holders)
  local count, exclusive = counting()
  nobody_counts = count == 0
  if count == 0 then return true end
  if mode == EXCLUSIVE or exclusive then return false end
  local limit = smallest_limit()
  if max_holders > 0 and (limit == 0 or max_holders < limit) then limit = max_holders end
  return limit == 0 or count < limit
end

-- When what stands in the way of a request can next change without a release: an exclusive one has to outwait all, a
-- shared one the first of those that count.
local function changes_at(mode)
  if mode == EXCLUSIVE or sole then return last_end() end
  return tonumber(redis.call('ZRANGEBYSCORE', ENDS, '(' .. text(now), '+inf', 'WITHSCORES', 'LIMIT', 0, 1)[2])
end

-- Every key goes `memory` after its last use, those of holders after the last of them counts no more. Where nobody was put there
-- they stay for as long as they were to.
local function keep()
  local latest = math.max(now, last_end()) + memory
  expire_at(SPENT, latest)
  if has_put then
    expire_at(HOLDERS, latest)
    expire_at(ENDS, latest)
    expire_at(LIVE, latest)
    if not sole then expire_at(LIMITS, latest) end
  end
  if has_queued then
    for i = 6, 8 do expire_at(KEYS[i], now + math.max(memory, QUEUE_AT_LEAST)) end
  end
end

-- Adds what is told of a holder: five values.
local function tell(told, h)
  for _, value in ipairs({h[HOLDER], h[FENCE], h[MODE], h[ACQUIRED_AT], h[LEASE_END]}) do told[#told + 1] = value end
end

-- Up to `most` live holders, five values each: holder, fence, mode, acquired_at, lease_end. Found by the ends of their
-- leases: there may be any number of others that only count, for longer than these.
local function live_holders(most)
  local found = {}
  if sole ~= nil then
    if sole and is_live(sole) then tell(found, sole) end
    return found
  end
  for _, token in ipairs(redis.call('ZREVRANGEBYSCORE', LIVE, '+inf', '(' .. text(now), 'LIMIT', 0, most)) do
    local h = holder_of(token)
    if h then tell(found, h) end
  end
  return found
end

local begin_call = begin
local function begin(keys, arguments)
  HOLDERS, ENDS, LIMITS, SPENT, LIVE, QUEUE, WAITERS, DEADLINES = unpack(keys)
  sole, has_put, has_queued, to_be_told, nobody_counts = nil, false, false, {}, false
  return begin_call(keys, arguments)
end
