-- The fast path of acquire_lock.lua, for an exclusive request: the lock is free, it is this waiter's turn, or a new waiter
-- joins the queue.

local offset, not_after, highest_seen, memory, token, nonce, holder,
  lease, mode, max_holders, hold_at_least, lock_delay, how, instance, ticket, _, _, origin = ...
if now > tonumber(not_after) then return end
if mode ~= EXCLUSIVE or max_holders ~= '0' then return end
local holders, ends, limits, spent, live, queue, waiters, deadlines = unpack(KEYS, offset + 1, offset + 8)
local last = call('HMGET', spent, LAST_FENCE, LAST_GRANT, token)
if last[3] then return end

-- Set if the lock is handed over to this waiter: the first two tokens in the queue, and their waiters.
local front, entries
if call('EXISTS', holders, ends, limits, live, queue, waiters, deadlines) > 0 then
  if how ~= 'join' then return end
  -- The general path handles a missed heartbeat, a grace period, a clock that jumped backward and lost keys.
  local deadline = text(now + SPOKEN_FOR)
  local queue_length = call('ZCOUNT', deadlines, '(' .. text(now), deadline)
  if queue_length ~= call('ZCOUNT', deadlines, '-inf', '+inf') then return end
  front = call('ZRANGE', queue, '0', '1')
  local scores = call('ZMSCORE', deadlines, GRACE_MARK, unpack(front))
  if scores[1] or scores[2] == false or scores[3] == false then return end
  entries = call('HMGET', waiters, token, front[2] or token)
  local is_held = call('EXISTS', holders, ends, live) > 0

  if not entries[1] and ticket == '0' and (is_held or front[1]) then
    -- The general path lists the holders for a sampled call.
    if origin and #origin > 16 then return end
    local changes_at, listed, blocks_until = now + HANDOVER_RETRY, {}, now
    if is_held then
      local tokens = call('ZRANGE', ends, '0', '1')
      local packed = #tokens == 1 and call('HMGET', holders, tokens[1], token)
      local h = packed and packed[1] and not packed[2] and cmsgpack.unpack(packed[1])
      if not h or h[MODE] ~= EXCLUSIVE or h[RELEASED] == 1 or now >= h[LEASE_END] then return end
      blocks_until = math.max(h[HOLD_UNTIL], h[LEASE_END] + h[DELAY])
      changes_at, listed = blocks_until, {h[HOLDER], h[FENCE], mode, h[ACQUIRED_AT], h[LEASE_END]}
    end
    ticket = math.max((call('ZREVRANGE', queue, '0', '0', 'WITHSCORES')[2] or 0) + 1, now, highest_seen + 1)
    if call('ZADD', queue, 'NX', text(ticket), token) == 0 then return end
    call('HSET', waiters, token, cmsgpack.pack({nonce, instance, mode, 0, holder}))
    queue_length = queue_length + call('ZADD', deadlines, deadline, token)
    call('PEXPIREAT', spent, text(math.ceil(blocks_until / 1000) + memory))
    local expiry = text(math.ceil((now + math.max(memory * 1000, QUEUE_AT_LEAST)) / 1000))
    for i = 6, 8 do call('PEXPIREAT', KEYS[offset + i], expiry) end
    return {now, 'queued', queue_length, changes_at, listed, {}, ticket, front[1] and 0 or 1}
  end

  local w = not is_held and front[1] == token and entries[1] and cmsgpack.unpack(entries[1])
  if not w or w[CALL] ~= nonce or w[WANTED_MODE] ~= mode then return end
end

local h = new_holder(last, highest_seen, nonce, holder, lease, mode, 0, hold_at_least, lock_delay)
h[ORIGIN] = origin
call('HSET', spent, LAST_FENCE, text(h[FENCE]), LAST_GRANT, text(h[ACQUIRED_AT]))
local blocks_until = math.max(h[HOLD_UNTIL], h[LEASE_END] + h[DELAY])
save_exclusive(offset, token, h, h[LEASE_END], blocks_until, memory)
if front and not front[2] then
  call('UNLINK', queue, waiters, deadlines)
elseif front then
  call('HDEL', waiters, token)
  call('ZREM', deadlines, token)
  call('ZREM', queue, token)
  if entries[2] then
    local message = 'turn ' .. ends .. ' ' .. front[2] .. ' ' .. text(blocks_until - now)
    redis.pcall('PUBLISH', CHANNEL .. cmsgpack.unpack(entries[2])[SERVICE], message)
  end
end
return {now, 'acquired', 0, h[FENCE], h[LEASE_END], {}}
