-- The fast path of peek_claim.lua: a key that is not cached.

local offset, not_after = ...
if now <= tonumber(not_after) and call('EXISTS', KEYS[offset + 1]) == 0 then return {now, 'ask'} end
