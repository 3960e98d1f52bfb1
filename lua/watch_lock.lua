-- Reads a lock for its watchers. shared/lock_record.lua has the keys.
-- Returns {now, 'holders', {holder, fence, mode, acquired_at, lease_end}} with at most one live holder, or {now, 'late'}.

return {now, 'holders', counting() == 0 and {} or live_holders(1)}
