-- Empties Redis between measurements. Unlike FLUSHALL, it keeps the keys by which a server detects a data loss.
for _, key in ipairs(redis.call('KEYS', '*')) do
  if not key:find('^cl:[mis][:{]') then redis.call('UNLINK', key) end
end
