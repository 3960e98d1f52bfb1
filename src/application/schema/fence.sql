-- fence: refuses a write by a lock's former holder.

-- The error also aborts the transaction of a caller that catches it. The members of the JSON argument are:
--   version, lease_ms, idle_timeout_ms   as for a step
--   tenant, resource, token              the lock and its fencing token
--   is_held                              false if the lease may have expired by the client's clock
CREATE OR REPLACE FUNCTION claimlock_fence(holder text) RETURNS text LANGUAGE plpgsql SET lock_timeout = '1s' AS $$
DECLARE
  h jsonb := claimlock_enter(holder);
BEGIN
  INSERT INTO claimlock_fences AS f SELECT h->>'tenant', h->>'resource', (h->>'token')::bigint WHERE (h->'is_held')::boolean
  ON CONFLICT (tenant, resource) DO UPDATE SET token = excluded.token WHERE f.token <= excluded.token;
  IF NOT FOUND THEN
    PERFORM claimlock_raise('CL012', 'fencing token ' || (h->>'token') || ' no longer holds "' || (h->>'resource') || '"');
  END IF;
  RETURN '{}';
END $$;
