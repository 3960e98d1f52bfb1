#!lua flags=allow-oom
-- Adds a claim to the index if it is open. Older servers do not maintain the index.
--   KEYS[1] record, KEYS[2] response
-- Returns after {now,
--   'indexed'}
--   'late'}

local r = load()
if r and is_open(r) then update_index(r) end
return {now, 'indexed'}
