-- The stored format of a lock.
--   KEYS[1] holders    hash: token -> holder
--   KEYS[2] ends       sorted set: token by the time when it stops blocking others
--   KEYS[3] limits     sorted set: token by its max_holders, if it has one
--   KEYS[4] spent      hash: token -> '<letter> <until> <lease_end>', and LAST_FENCE and LAST_GRANT
--   KEYS[5] live       sorted set: token by the end of its lease, unless it was released
--   KEYS[6] queue      sorted set: token by its ticket
--   KEYS[7] waiters    hash: token -> waiter
--   KEYS[8] deadlines  sorted set: token by its heartbeat deadline, and GRACE_MARK
-- A holder is live until its lease ends or it is released. It blocks others until lock_delay and hold_at_least have also
-- ended. The sorted sets keep each call logarithmic in the number of holders and waiters.

-- A token cannot contain '!'.
local LAST_FENCE, LAST_GRANT, GRACE_MARK = '!fence', '!granted', '!grace'

-- A holder is a MessagePack array. Times and durations are in microseconds. Append new fields.
local FENCE, MODE, LEASE_END, LEASE, ACQUIRED_AT = 1, 2, 3, 4, 5
local HOLD_UNTIL, DELAY, LIMIT = 6, 7, 8
local RELEASED = 9                   -- 1 while only hold_at_least runs
local NONCE, HOLDER = 10, 11
local GRANTED_BEFORE = 12            -- the previous LAST_GRANT, for a rollback
local OWNER, OWNED_AT = 13, 14       -- the stream that renews the lease, and the time of its request
local ORIGIN = 15                    -- the trace ID of the grant, then its span ID if sampled; absent or false if it was not traced
local SOURCE_TOKEN, SOURCE = 16, 17  -- after a transfer, the previous token and its holder, for a rollback
local EXCLUSIVE = 'EXCLUSIVE'

-- A waiter is a MessagePack array. Append new fields.
local CALL, SERVICE, WANTED_MODE, WANTED_LIMIT = 1, 2, 3, 4
local WAITER_NAME = 5                -- absent if a server before 0.3.0 queued it, or a heartbeat restored it

-- The most fields in the spent hash. Redis stores up to 128 compactly.
local SPENT_MOST = 126
-- How long a heartbeat keeps a waiter in the queue. Instances send one every 0.75 s.
local SPOKEN_FOR = 3000000
-- The minimum expiry of the queue's keys, so that they outlast a missed heartbeat.
local QUEUE_AT_LEAST = 10000000
-- The suggested retry delay while the lock is on its way to the first waiter, whose hold time is not known.
local HANDOVER_RETRY = 1000000

-- The fast paths create these functions on every call, so they must not capture the constants above.

-- Builds a holder. `last` has the lock's LAST_FENCE and LAST_GRANT; the rest are the arguments of acquire_lock.lua.
local function new_holder(last, highest_seen, nonce, holder, lease, mode, max_holders, hold_at_least, lock_delay)
  -- Each grant has a distinct time, by which a rollback recognises it, although the clock is frozen during a batch.
  local before = tonumber(last[2] or 0)
  local acquired_at = before >= now and before < now + 1000 and before + 1 or now
  lease, hold_at_least = lease * 1000, hold_at_least * 1000
  return {
    math.max((last[1] or 0) + 1, now, highest_seen + 1), mode, now + lease, lease, acquired_at,
    -- 0 rather than now, which would be in the future after the clock jumps backward.
    hold_at_least > 0 and now + hold_at_least or 0, lock_delay * 1000, max_holders, 0, nonce, holder,
    before, '', 0,
  }
end

-- Saves a live exclusive holder and extends the expiry of the lock's keys, which start after KEYS[offset].
local function save_exclusive(offset, token, h, lease_end, blocks_until, memory)
  local holders, ends, spent, live = KEYS[offset + 1], KEYS[offset + 2], KEYS[offset + 4], KEYS[offset + 5]
  local score = text(lease_end)
  call('HSET', holders, token, cmsgpack.pack(h))
  call('ZADD', ends, blocks_until == lease_end and score or text(blocks_until), token)
  call('ZADD', live, score, token)
  local expiry = text(math.ceil(blocks_until / 1000) + memory)
  call('PEXPIREAT', spent, expiry)
  call('PEXPIREAT', holders, expiry)
  call('PEXPIREAT', ends, expiry)
  call('PEXPIREAT', live, expiry)
end
