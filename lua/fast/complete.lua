-- The fast path of complete.lua: the holder completes a claim that has no waiters and no spent tokens.

local offset, not_after, _, memory, token, digest, has_response, response, status, body_bytes, retention, response_retention = ...
if now > tonumber(not_after) then return end
local key = KEYS[offset + 1]
local packed = call('GET', key)
local r = packed and cmsgpack.unpack(packed)
if not r or r[STATE] ~= IN_FLIGHT or r[TOKEN] ~= token or r[VERSION] ~= 0 or now >= r[EXPIRES_AT] then return end
if r[SPENT][1] or r[WAITERS][1] then return end
if #response > LARGEST_INLINE and not has_capacity() then return end

retention = retention == '' and r[RETENTION] or retention * 1000
local expires_at = now + retention
local keep_until = math.max(now + memory * 1000, expires_at)
r[STATE], r[ENDED_AT], r[EXPIRES_AT], r[RETENTION], r[DIGEST] = COMPLETED, now, expires_at, retention, digest
r[TAKEN_OVER], r[CHECKPOINT], r[SEQUENCE], r[OWNER], r[OWNED_AT], r[NONCE], r[BEFORE] = 0, '', 0, '', 0, '', ''
if has_response == '1' then
  local response_until = response_retention == '' and expires_at or math.min(now + response_retention * 1000, expires_at)
  r[RESPONSE_UNTIL], r[RESPONSE_STATUS], r[RESPONSE_BYTES] = response_until, tonumber(status), tonumber(body_bytes)
  if response_until < keep_until or #response > LARGEST_INLINE then
    call('SET', KEYS[offset + 2], response, 'PXAT', text(math.ceil(response_until / 1000)))
    r[RESPONSE_KIND] = APART
  else
    r[RESPONSE_KIND], r[RESPONSE] = INLINE, response
  end
end
call('SET', key, cmsgpack.pack(r), 'PXAT', text(math.ceil(keep_until / 1000)))
if r[POLICY] == MARK_UNCERTAIN then redis.pcall('ZREM', #ARGV == 1 and KEYS[3] or 'cl:u', key .. text(r[FENCE])) end
return {now, 'completed', expires_at}
