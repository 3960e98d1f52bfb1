#!lua flags=allow-oom
-- Keeps a lock unavailable for as long as a holder that Redis may have lost can still rely on it. The block is a holder whose
-- lease has ended and whose lock_delay is running: it cannot be renewed, because the token may have been released since, but a
-- release ends it. shared/lock_record.lua has the keys.
--   ARGV[4] token   ARGV[5] fencing token   ARGV[6] mode   ARGV[7] max_holders
--   ARGV[8] lease left, ms   ARGV[9] time until the lease and lock_delay have ended, ms   ARGV[10] hold_at_least left, ms
--   ARGV[11] the token that the grant was transferred from, if any
-- Returns after {now,
--   'blocked'}: or a surviving holder has at least that lease
--   'ended'}: the grant is known to have ended
--   'late'}

local token, fence, mode = ARGV[4], tonumber(ARGV[5]), ARGV[6]
local lease_end, blocks_until, hold_until = now + ARGV[8] * 1000, now + ARGV[9] * 1000, now + ARGV[10] * 1000

-- If the transfer was lost, its source could be adopted again. It becomes a block too.
local source = ARGV[11] and holder_of(ARGV[11])
if source and is_live(source) then
  spend(ARGV[11], 'A', source[LEASE_END] + memory)
  source[DELAY], source[LEASE_END] = source[DELAY] + source[LEASE_END] - now, now
  put(ARGV[11], source)
  keep()
end

local h = holder_of(token)
local _, letter = spent(token, h)
-- The holder's release arrived after the loss.
if letter == 'U' then blocks_until = now end
if letter == 'R' or letter == 'F' or letter == 'A' or math.max(blocks_until, hold_until) <= now then return {now, 'ended'} end

if is_live(h) then
  -- Its last renewal may be lost.
  h[LEASE_END] = math.max(h[LEASE_END], lease_end)
else
  -- Readers whose release was lost can outlast an exclusive block and hide its mode. The limit still keeps new ones out.
  local limit = mode == EXCLUSIVE and 1 or tonumber(ARGV[7])
  h = h or {fence, mode, now, 0, now, 0, 0, 0, 0, '', 'lost holder', 0, '', 0}
  h[DELAY], h[HOLD_UNTIL], h[LIMIT] = math.max(h[DELAY], blocks_until - h[LEASE_END]), math.max(h[HOLD_UNTIL], hold_until), limit
  if limit > 0 then redis.call('ZADD', LIMITS, limit, token) end
end
put(token, h)
if fence > tonumber(redis.call('HGET', SPENT, LAST_FENCE) or 0) then redis.call('HSET', SPENT, LAST_FENCE, text(fence)) end
-- Other holders may have survived.
sole = nil
keep()
return {now, 'blocked'}
