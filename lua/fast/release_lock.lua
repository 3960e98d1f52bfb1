-- The fast path of release_lock.lua: a live exclusive holder frees the lock, and the first waiter is woken.

local offset, not_after, _, memory, token = ...
if now > tonumber(not_after) then return end
local holders, ends, _, spent, live, queue, waiters, deadlines = unpack(KEYS, offset + 1, offset + 8)
local packed = call('HGET', holders, token)
local h = packed and cmsgpack.unpack(packed)
if not h or h[MODE] ~= EXCLUSIVE or h[LIMIT] > 0 or h[RELEASED] == 1 or now >= h[LEASE_END] or now < h[HOLD_UNTIL] then return end
-- The general path trims the spent tokens, and repairs a queue that has lost its deadlines.
if call('HLEN', spent) >= SPENT_MOST then return end
local first = call('ZRANGE', queue, '0', '0')[1]
if first and not call('ZSCORE', deadlines, first) then return end

local spent_until = now + memory * 1000
call('HSET', spent, token, 'R ' .. text(spent_until) .. ' 0')
call('PEXPIREAT', spent, text(math.ceil(spent_until / 1000)))
call('HDEL', holders, token)
call('ZREM', ends, token)
call('ZREM', live, token)
local waiter = first and call('HGET', waiters, first)
if waiter then redis.pcall('PUBLISH', CHANNEL .. cmsgpack.unpack(waiter)[SERVICE], 'turn ' .. ends .. ' ' .. first .. ' 0') end
return {now, 'released', now, math.max(0, now - h[ACQUIRED_AT])}
