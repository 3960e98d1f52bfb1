-- compatible
-- optional
-- Recovery from lost commits, and dumps that restore as schema and then data. This locks no table.

-- Makes all later row versions higher than p_version, which Redis has cached. A ledger that lost commits would otherwise reuse
-- versions, and the cache would reject its new rows as older. p_invalidate also starts an epoch above any that was lost.
CREATE FUNCTION claimlock.skip_versions(p_version bigint, p_invalidate boolean) RETURNS void
LANGUAGE plpgsql VOLATILE SECURITY DEFINER
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
  PERFORM pg_advisory_xact_lock(hashtextextended('claimlock.skip_versions', 0));
  IF nextval('claimlock.version') <= p_version THEN
    -- The margin covers the versions that requests take between these two calls.
    PERFORM setval('claimlock.version', p_version + 10000000);
  END IF;
  IF p_invalidate THEN
    UPDATE claimlock.epoch SET epoch = greatest(epoch + 1, claimlock.us(clock_timestamp())) WHERE is_only;
  END IF;
END
$$;

-- As in V9, except for the first condition. Changing the trigger instead would have to wait for applications' transactions.
CREATE OR REPLACE FUNCTION claimlock.track_claim() RETURNS trigger
LANGUAGE plpgsql SECURITY DEFINER
SET search_path = pg_catalog, pg_temp SET enable_seqscan = off
AS $$
DECLARE
  v_now CONSTANT timestamptz := clock_timestamp();
  v_is_open CONSTANT boolean := claimlock.is_open(NEW.state, NEW.policy);
  v_is_same_grant CONSTANT boolean := NEW.fencing_token = OLD.fencing_token;
BEGIN
  -- A dump brings its own rows for the index. It turns row_security off and writes to the table directly, which no server does.
  IF current_setting('row_security') = 'off' AND current_query() ~ '(COPY|INSERT INTO) "?claimlock"?[.]"?claims' THEN
    RETURN NULL;
  END IF;
  IF v_is_open THEN
    INSERT INTO claimlock.open_claims VALUES (NEW.fencing_token, NEW.tenant, NEW.scope, NEW.key, NEW.expires)
      ON CONFLICT (fencing_token, tenant, scope, key) DO UPDATE SET expires = excluded.expires;
  END IF;
  -- The entry of an expired grant stays until it is reported.
  IF claimlock.is_open(OLD.state, OLD.policy) AND NOT (v_is_open AND v_is_same_grant) AND v_now < OLD.expires THEN
    DELETE FROM claimlock.open_claims o
      WHERE o.fencing_token = OLD.fencing_token AND o.tenant = OLD.tenant AND o.scope = OLD.scope AND o.key = OLD.key;
  END IF;
  IF v_is_same_grant AND v_now >= OLD.lease_end AND (NEW.renewed, NEW.ended) IS DISTINCT FROM (OLD.renewed, OLD.ended) THEN
    UPDATE claimlock.claims c SET late_fencing_token = NEW.fencing_token
      WHERE c.tenant = NEW.tenant AND c.scope = NEW.scope AND c.key = NEW.key;
  END IF;
  RETURN NULL;
END
$$;

-- The roles that may import claims may recover them, so that existing grants are enough.
DO $$
DECLARE
  v_role text;
BEGIN
  REVOKE ALL ON FUNCTION claimlock.skip_versions FROM PUBLIC;
  FOR v_role IN
    SELECT CASE WHEN a.grantee = 0 THEN 'PUBLIC' ELSE a.grantee::regrole::text END
    FROM pg_proc p, aclexplode(coalesce(p.proacl, acldefault('f', p.proowner))) a WHERE p.oid = 'claimlock.adopt'::regproc
  LOOP
    EXECUTE format('GRANT EXECUTE ON FUNCTION claimlock.skip_versions TO %s', v_role);
  END LOOP;
END
$$;
