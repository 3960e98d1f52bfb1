-- What a member of a lock quorum stores. This file runs once per batch. A change of the format needs a new FORMAT in
-- src/store/quorum/member.rs, and src/store/quorum/vote.rs decodes votes and grants.
-- A lock is one hash, whose values are packed with `struct`. A token cannot contain '!'.
--   '!grant'   the latest committed grant, even if it has ended
--   '!status'  the reservation (token, nonce, attempt, ends_at), the key's expiry, the number of tokens spent so far, and
--              1 if the lock may have waiters
--   '!held'    'fence time': a majority holds that grant until then. Written only while another member lacks the grant.
--   '!active'  '!', when the grant's token last committed or renewed, and when another token did. Earlier releases omit it.
--   '!ended'   '!' and the token whose stream last tried to end its lease
--   '!from'    '!', the old and new token of the latest transfer, and the old grant, for a rollback
--   token      a spent token: 8 times its number, plus its index in REASONS, plus 4 if it was never granted here. A leading '+'
--              marks an adopted token, which earlier releases read as taken over.
--   '!', nonce, attempt   a transfer that was rolled back, stored and trimmed like a spent token
-- Times and durations are in microseconds.

local run_id, settings, voting, mark, max_lease, last_promotion, own_database, quarantine_end = unpack(
  call('HMGET', MARKER, 'run_id', 'settings', 'voting', 'mark', 'max_lease', 'promotion', 'database', 'quarantine_end')
)
voting, mark, max_lease = tonumber(voting), tonumber(mark), tonumber(max_lease)
quarantine_end = tonumber(quarantine_end or 0) -- luacheck: ignore 311 (the commit scripts read it)
settings = settings and server_settings(settings, own_database)
local is_valid = settings and not was_promoted_since(last_promotion)
  and (not own_database or on_server_marker(own_database, 'HGET', 'settings') == settings)
local digest = is_valid and string.sub(redis.sha1hex(settings), 1, 16)

local GRANT, STATUS = '<dsBc0dddsBc0ddddsdd', '<sBc0ddddd'
-- The start of GRANT: blocks_until, token, nonce, attempt, ends_at, fence, state.
local GRANT_HEAD = '<dsBc0ddds'
-- A grant's state is one of these, or 'FORCED'.
local HELD, RELEASED, UNDONE = 'HELD', 'RELEASED', 'UNDONE'
local RELEASED_INDEX, SPENT_PER_TRIM = 1, 64
-- Instances send a heartbeat every 0.75 s.
local HEARTBEAT_TTL = 3000000

local function end_of_blocking(state, ends_at, hold_until, delay)
  if state == HELD then return math.max(ends_at + delay, hold_until) end
  return state == RELEASED and hold_until or 0
end

-- The parameters are what GRANT has after blocks_until. The nonce and attempt identify who may roll the grant back; the nonce
-- is '' once another request has seen it. `is_sealed` is 1 if the token was released after its lease had expired here, so
-- that a copy must not revive it, and 2 if it was forced after its release.
local function pack_grant(token, nonce, attempt, ends_at, fence, state, holder, lease, acquired_at, hold_until, delay, owner, at, is_sealed)
  local blocks_until = end_of_blocking(state, ends_at, hold_until, delay)
  return struct.pack(
    GRANT, blocks_until, token, #nonce, nonce, attempt, ends_at, fence, state, #holder, holder,
    lease, acquired_at, hold_until, delay, owner, at, is_sealed
  ), blocks_until
end

-- Returns the key's expiry, which outlasts the queue and any delayed commit that the record has to refuse. It is extended by
-- more than necessary, so that most calls can keep it.
local function next_expiry(expires_at, blocks_until, memory_ms)
  local needed = math.max(now, blocks_until) + math.max(memory_ms * 1000, max_lease, HEARTBEAT_TTL)
  return needed > expires_at and needed + max_lease or expires_at
end

-- The reply of every script. One packed value is cheaper to send and parse than four. `voting` is 0 during quarantine.
local function pack_vote(kind, value, queue_length, grant)
  return {now, kind, struct.pack('<dddc0', voting, value, queue_length, grant or '')}
end

local function pack_activity(other_at) return struct.pack('<c1dd', '!', now, other_at) end

-- When a token other than the caller's last committed or renewed here.
local function other_activity(packed, owns_grant) return packed and struct.unpack('<d', packed, owns_grant and 10 or 2) or 0 end

local function raise_mark(fence)
  if fence <= mark then return end
  call('HSET', MARKER, 'mark', text(fence))
  mark = fence
end
