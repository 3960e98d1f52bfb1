#!lua flags=allow-oom
-- Advances an instance's sequence, a counter that shows how much of Redis's history has survived (src/store/history.rs).
--   KEYS[1] sorted set with one member, whose score is the counter. Unlike INCR, ZADD is in the documented ACL
--   ARGV[1] the lowest new value, and ARGV[2] the TTL, ms. Without them, the counter is incremented, even if Redis is full
-- An increment returns the new value, or nil if the key is gone. Otherwise, it returns the Unix time in ms.

if not ARGV[1] then return redis.call('ZADD', KEYS[1], 'XX', 'INCR', '1', '') end
redis.call('ZADD', KEYS[1], 'GT', ARGV[1], '')
local now = redis.call('TIME')[1] * 1000
redis.call('PEXPIREAT', KEYS[1], string.format('%.0f', now + ARGV[2]))
return now
