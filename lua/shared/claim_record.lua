-- The stored format of an idempotency key.
--   KEYS[1] record    a MessagePack array
--   KEYS[2] response  the stored response, if it is large or expires before the record
--   KEYS[3] index     of open claims (read_index.lua); only if every slot has its own, otherwise it is 'cl:u'
-- Unused fields are 0 or '', so that the array has no holes. Times and durations are in microseconds. Append new fields.

local STATE, TOKEN, FENCE, ATTEMPT, POLICY = 1, 2, 3, 4, 5
local RETENTION, LEASE, LEASE_END, CLAIMED_AT, RENEWED_AT = 6, 7, 8, 9, 10
local ENDED_AT, EXPIRES_AT = 11, 12  -- when it was completed or abandoned; when the key counts as absent
local FINGERPRINT, OPERATION, HOLDER, TAKEN_OVER, CHECKPOINT, SEQUENCE = 13, 14, 15, 16, 17, 18
local NONCE, BEFORE = 19, 20         -- to roll back an undelivered grant: its request, and the previous record
local RESPONSE_KIND, RESPONSE, RESPONSE_UNTIL, RESPONSE_STATUS, RESPONSE_BYTES, DIGEST = 21, 22, 23, 24, 25, 26
local ABANDON_REASON, ORIGIN = 27, 28
local SPENT = 29                     -- {token, reason, until, class, digest}, oldest first
local RECEIPTS_UNTIL = 30            -- when the key's last receipt expires
local LAST_FENCE = 31                -- the highest fencing token issued; above FENCE after a rollback
local OWNER, OWNED_AT = 32, 33       -- the stream that renews the lease, and the time of its request
local WAITERS = 34                   -- {instance, until}: the instances to notify when the claim in flight ends
local VERSION, EPOCH = 35, 36        -- of the cached ledger row; 0 without a ledger
local AHEAD = 37                     -- how far the ledger's clock is ahead; clients receive the ledger's time
local SAID_AT = 38                   -- when the ledger row was read
local LEDGER = 39                    -- the ledger's ID; 0 or absent if it is not known
local LATE_CALL = 40                 -- 1 if the holder renewed or abandoned after its lease had ended; otherwise 0 or absent
local CACHED_UNTIL = 41              -- when Redis drops a cached ledger row, under --ledger-cache-ttl; otherwise absent

-- NONE only remembers tokens. GIVEN_UP was abandoned with effect UNKNOWN, ABANDONED with effect NONE.
local NONE, IN_FLIGHT, COMPLETED, GIVEN_UP, ABANDONED = 0, 1, 2, 3, 4
-- A stricter policy has a greater number. UNSET is never stored: a new claim gets MARK_UNCERTAIN instead.
local UNSET, MARK_UNCERTAIN = 0, 2
local NO_RESPONSE, INLINE, APART = 0, 1, 2
-- A larger response has its own key, so that reading the record stays cheap.
local LARGEST_INLINE = 4096
-- The index outlives its claims by 30 days, so that their expiry is reported even if no server was running at the time.
local INDEX_MARGIN_MS = 2592000000

local function blank()
  return {
    NONE, '', 0, 0, 1,
    0, 0, 0, 0, 0,
    0, 0,
    '', '', '', 0, '', 0,
    '', '',
    NO_RESPONSE, '', 0, 0, 0, '',
    '', '',
    {},
    0, 0,
    '', 0,
    {},
    0, 0,
    0, 0,
  }
end

-- Whether Redis is within one and a half times its maxmemory, or does not reveal that. Its usage includes the call's arguments.
local function has_capacity()
  local _, is_overfull = pcall(function()
    local info = redis.acl_check_cmd('INFO', 'memory') and call('INFO', 'memory')
    local function field(name) return tonumber(string.match(info, '\n' .. name .. ':(%d+)')) end
    local limit = field('maxmemory')
    return limit > 0 and field('used_memory') - field('mem_not_counted_for_evict') > 1.5 * limit
  end)
  return is_overfull ~= true
end
