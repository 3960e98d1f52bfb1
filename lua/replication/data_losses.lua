-- Merges an instance's records of data loss into the stored ones, and writes only if that changes them.
--   KEYS[1] hash of the records by ID (crates/domain/src/data_loss.rs)
--   ARGV[1] JSON array of the instance's records   ARGV[2] retention of a new record, ms
-- Returns each unexpired record as JSON.

local now_ms = redis.call('TIME')[1] * 1000
local is_changed = false
for _, loss in ipairs(cjson.decode(ARGV[1])) do
  if loss.detected_ms == 0 then loss.detected_ms, loss.expires_ms = now_ms, now_ms + ARGV[2] end
  local stored = redis.call('HGET', KEYS[1], loss.id)
  if not stored or (loss.is_acknowledged and not cjson.decode(stored).is_acknowledged) then
    redis.call('HSET', KEYS[1], loss.id, cjson.encode(loss))
    is_changed = true
  end
end

local fields, unexpired, last_expiry = redis.call('HGETALL', KEYS[1]), {}, 0
for i = 1, #fields, 2 do
  local expires_ms = cjson.decode(fields[i + 1]).expires_ms
  if expires_ms > now_ms then
    unexpired[#unexpired + 1], last_expiry = fields[i + 1], math.max(last_expiry, expires_ms)
  elseif is_changed then
    redis.call('HDEL', KEYS[1], fields[i])
  end
end
if is_changed then redis.call('PEXPIREAT', KEYS[1], last_expiry) end
return unexpired
