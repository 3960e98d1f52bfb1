-- The fast path of index_claim.lua: a claim that is not open.

local offset = ...
local packed = call('GET', KEYS[offset + 1])
local r = packed and cmsgpack.unpack(packed)
if not r or r[POLICY] ~= MARK_UNCERTAIN or r[STATE] == COMPLETED then return {now, 'indexed'} end
