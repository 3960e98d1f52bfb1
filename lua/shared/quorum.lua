-- Helpers for the scripts that a member of a lock quorum runs. docs/internals/quorum-protocol.md describes the protocol.
--   KEYS[1] the lock (quorum_record.lua). Two more keys start with its name:
--     ':o' queue    sorted set: token by its ticket
--     ':i' waiters  hash: token -> waiter
--   ARGV[4] run_id   ARGV[5] the digest of the settings, which must both match the marker (quorum_member.lua)
--   ARGV[6] instance   ARGV[7] keep-alive stream, or ''   ARGV[8] the time of its request   ARGV[9] token
-- Every script returns a vote: a kind, a value, the length of the queue and the latest grant. A kind in upper case is the reason
-- why the token does not hold the lock.

-- The fields of a grant, in the order of pack_grant. A reservation ends after ENDS_AT.
local TOKEN, NONCE, ATTEMPT, ENDS_AT, FENCE, STATE = 1, 2, 3, 4, 5, 6
local HOLDER, LEASE, ACQUIRED_AT, HOLD_UNTIL, DELAY, OWNER, IS_SEALED = 7, 8, 9, 10, 11, 12, 14

-- A waiter is a MessagePack array. It has no name if a server before 0.3.0 queued it, or a heartbeat restored it.
local INSTANCE, WAITER_NONCE, HEARTBEAT_DEADLINE, TICKET, WAITER_NAME = 1, 2, 3, 4, 5

local REASONS = {RELEASED, 'FORCED', 'TAKEN_OVER', RELEASED = RELEASED_INDEX, FORCED = 2, TAKEN_OVER = 3, ADOPTED = 3}
local UNSEEN, SPENT_KEPT = 4, 100
local FORCED_AFTER_RELEASE = 2
-- How long a free lock is reserved for the waiter that was woken, so that newcomers cannot starve it.
local HANDOVER = 100000
local MAX_DEAD_WAITERS = 100

local LOCK, QUEUE, WAITERS
local token, grant, packed_grant, reservation, expires_at, spent_count, has_queue

local begin_call = begin
local function begin(keys, arguments)
  if not begin_call(keys, arguments) then return false end
  if run_id ~= ARGV[4] or digest ~= ARGV[5] then
    error('NOTMEMBER the server has restarted, was promoted or has other lock quorum settings', 0)
  end
  token, LOCK, QUEUE, WAITERS = ARGV[9], keys[1], keys[1] .. ':o', keys[1] .. ':i'
  local lock = call('HMGET', LOCK, '!grant', '!status')
  packed_grant, grant = lock[1], lock[1] and {select(2, struct.unpack(GRANT, lock[1]))}
  local status = lock[2] and {struct.unpack(STATUS, lock[2])} or {'', '', 0, 0, 0, 0, 0}
  reservation, expires_at, spent_count, has_queue = now < status[ENDS_AT] and status, unpack(status, 5, 7)
  return true
end

local function blocks_until() return grant and end_of_blocking(grant[STATE], grant[ENDS_AT], grant[HOLD_UNTIL], grant[DELAY]) or 0 end

local function propose() return mint(mark) end

local function is_own(record) return record and record[TOKEN] == token end

local function is_holder() return is_own(grant) and grant[STATE] == HELD and now < grant[ENDS_AT] end

local function vote(kind, value, queue_length) return pack_vote(kind, value or 0, queue_length or 0, packed_grant) end

local function save()
  local expiry = next_expiry(expires_at, blocks_until(), ARGV[3])
  local reserved_by, nonce, attempt, ends_at = unpack(reservation or {'', '', 0, 0})
  local status = struct.pack(STATUS, reserved_by, #nonce, nonce, attempt, ends_at, expiry, spent_count, has_queue)
  if grant then
    packed_grant = pack_grant(unpack(grant))
    call('HSET', LOCK, '!status', status, '!grant', packed_grant)
  else
    call('HSET', LOCK, '!status', status)
  end
  if expiry ~= expires_at then expire_at(LOCK, expiry) end
end

-- Why the grant has ended. A forced release that only ends hold_at_least does not undo the holder's own release.
local function end_reason()
  if grant[STATE] == HELD then return 'LEASE_OVER' end
  return grant[IS_SEALED] == FORCED_AFTER_RELEASE and RELEASED or grant[STATE]
end

-- Why the token can no longer hold the lock, and whether it was never granted here. Nil if it does or may.
local function spent()
  if is_own(grant) and grant[STATE] ~= UNDONE then
    if is_holder() then return nil end
    return end_reason()
  end
  local entry = call('HGET', LOCK, token)
  if not entry then return nil, true end
  if string.sub(entry, 1, 1) == '+' then return 'ADOPTED', false end
  return REASONS[entry % UNSEEN], entry % 8 >= UNSEEN
end

-- Keeps the latest granted and the latest unseen tokens separately, so that releases of unknown tokens displace no others.
local function trim_spent()
  local fields, tokens, entries = call('HGETALL', LOCK), {}, {}
  for i = 1, #fields, 2 do
    local entry = fields[i] ~= '!grant' and fields[i] ~= '!status' and tonumber(fields[i + 1])
    if entry then tokens[entry], entries[#entries + 1] = fields[i], entry end
  end
  table.sort(entries)
  local counts, oldest = {[true] = 0, [false] = 0}, {}
  for i = #entries, 1, -1 do
    local is_unseen = entries[i] % 8 >= UNSEEN
    counts[is_unseen] = counts[is_unseen] + 1
    if counts[is_unseen] > SPENT_KEPT then oldest[#oldest + 1] = tokens[entries[i]] end
  end
  if oldest[1] then call('HDEL', LOCK, unpack(oldest)) end
end

-- The caller must save.
local function spend(spent_token, reason, is_unseen)
  spent_count = spent_count + 1
  local sign = reason == 'ADOPTED' and '+' or ''
  call('HSET', LOCK, spent_token, sign .. text(spent_count * 8 + REASONS[reason] + (is_unseen and UNSEEN or 0)))
  if spent_count % SPENT_PER_TRIM == 0 then trim_spent() end
end

-- Records that a request relies on the grant. Only that request's latest attempt may then roll it back.
local function depend_on_grant(nonce, attempt)
  if grant[NONCE] == nonce then grant[ATTEMPT] = math.max(grant[ATTEMPT], attempt) else grant[NONCE] = '' end
end

local function transfer_prefix(from) return '!' .. from .. ' ' .. token .. ' ' end

-- The packed grant of `from`, if a transfer from it gave the token its grant here.
local function transfer_source(from)
  local source, prefix = call('HGET', LOCK, '!from'), transfer_prefix(from)
  return source and string.sub(source, 1, #prefix) == prefix and string.sub(source, #prefix + 1)
end

local function undo_field(nonce, attempt) return '!' .. nonce .. text(attempt) end

local function waiter_of(waiter_token)
  local packed = call('HGET', WAITERS, waiter_token)
  return packed and cmsgpack.unpack(packed)
end

local function enqueue(nonce, ticket, name)
  call('ZADD', QUEUE, 'NX', text(ticket), token)
  call('HSET', WAITERS, token, cmsgpack.pack({ARGV[6], nonce, now + HEARTBEAT_TTL, ticket, name}))
end

local function keep_queue()
  expire_at(QUEUE, now + HEARTBEAT_TTL)
  expire_at(WAITERS, now + HEARTBEAT_TTL)
  has_queue = 1
  save()
end

local function dequeue(waiter_token)
  call('HDEL', WAITERS, waiter_token)
  call('ZREM', QUEUE, waiter_token)
end

local function notify(instance, event, waiter_token, detail) tell_service(instance, event, LOCK, waiter_token, detail) end

-- Of two requests with one token, the newer has the queue position, and the other is notified. Returns whether this one has it.
local function keeps_position(nonce, ticket, is_new)
  local waiter = waiter_of(token)
  if not waiter or waiter[WAITER_NONCE] == nonce or now >= waiter[HEARTBEAT_DEADLINE] then return true end
  -- The member may have missed the newer request's first call.
  is_new = is_new or ticket > waiter[TICKET]
  if is_new then notify(waiter[INSTANCE], 'taken', token, waiter[WAITER_NONCE]) else notify(ARGV[6], 'taken', token, nonce) end
  return is_new
end

-- Returns the first waiter's token and record, and drops those before it whose heartbeats have stopped.
local function first_waiter()
  for _ = 1, MAX_DEAD_WAITERS do
    local first = call('ZRANGE', QUEUE, 0, 0)[1]
    if not first then
      has_queue = 0
      return nil
    end
    local waiter = waiter_of(first)
    if waiter and now < waiter[HEARTBEAT_DEADLINE] then return first, waiter end
    dequeue(first)
  end
end

local function queue_length() return call('ZCOUNT', QUEUE, '-inf', '+inf') end

-- Wakes the first waiter. If the lock is free, it leaves the queue, and rejoins with its ticket if it loses.
local function wake_next()
  local first, waiter = first_waiter()
  if reservation or not first then return end
  local delay = math.max(0, blocks_until() - now)
  notify(waiter[INSTANCE], 'turn', first, text(delay))
  if delay > 0 then return end
  dequeue(first)
  reservation = {first, '', 0, now + HANDOVER}
end
