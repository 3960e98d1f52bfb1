-- Lists the holders that block a lock, with the calls that granted them. shared/lock_record.lua has the keys.
--   ARGV[4] the most holders to list
-- Returns {now, 'traced', {origin, holder, fence, role, ...}}, or {now, 'late'}.

return {now, 'traced', add_blocking({}, ARGV[4])}
