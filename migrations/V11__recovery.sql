-- compatible
-- optional
-- Recovery from lost commits, and dumps that restore as schema and then data. This locks no existing table.

CREATE TABLE claimlock.recovery (
  is_only boolean PRIMARY KEY DEFAULT true CHECK (is_only),
  -- Commits were lost, and no instance has finished recovering them.
  is_pending boolean NOT NULL DEFAULT false,
  -- The sweep has deleted no row with a higher version, so such a row can only be missing because it was lost.
  swept_version bigint NOT NULL
);
INSERT INTO claimlock.recovery (swept_version) SELECT v.last_value * v.is_called::int FROM claimlock.version AS v;

-- Returns that row. p_finish first ends a pending recovery.
CREATE FUNCTION claimlock.recovery_state(p_finish boolean) RETURNS SETOF claimlock.recovery
LANGUAGE plpgsql VOLATILE SECURITY DEFINER
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
  IF p_finish THEN
    UPDATE claimlock.recovery SET is_pending = false WHERE is_pending;
  END IF;
  RETURN QUERY SELECT * FROM claimlock.recovery;
END
$$;

-- Makes all later row versions higher than p_version, which Redis has cached. A ledger that lost commits would otherwise reuse
-- versions, and the cache would reject its new rows as older. p_begin also begins a recovery, in an epoch above any that was lost.
CREATE FUNCTION claimlock.skip_versions(p_version bigint, p_begin boolean) RETURNS void
LANGUAGE plpgsql VOLATILE SECURITY DEFINER
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
  PERFORM pg_advisory_xact_lock(hashtextextended('claimlock.skip_versions', 0));
  IF nextval('claimlock.version') <= p_version THEN
    -- The margin covers the versions that requests take between these two calls.
    PERFORM setval('claimlock.version', p_version + 10000000);
  END IF;
  IF p_begin THEN
    UPDATE claimlock.recovery SET is_pending = true WHERE NOT is_pending;
    UPDATE claimlock.epoch SET epoch = greatest(epoch + 1, claimlock.us(clock_timestamp())) WHERE is_only;
  END IF;
END
$$;

-- As in V7, but also maintains swept_version, for which it is SECURITY DEFINER.
CREATE OR REPLACE FUNCTION claimlock.sweep(
  p_batch int, p_memory_ms bigint, p_now_us bigint, OUT deleted bigint, OUT erased bigint, OUT postponed bigint
)
LANGUAGE plpgsql VOLATILE SECURITY DEFINER
SET search_path = pg_catalog, pg_temp SET lock_timeout = '50ms' SET enable_seqscan = off
SET enable_bitmapscan = off SET enable_sort = off
AS $$
DECLARE
  c_longest_rest CONSTANT interval := '1 minute';
  c_noted_every CONSTANT interval := '30 seconds';
  v_memory CONSTANT interval := p_memory_ms * interval '1 ms';
  v_began CONSTANT timestamptz := clock_timestamp();
  v_rest interval;
  v_now timestamptz;
  s claimlock.service;
BEGIN
  IF NOT pg_try_advisory_xact_lock(hashtextextended('claimlock.sweep', 0)) THEN
    RETURN;
  END IF;
  SELECT * INTO s FROM claimlock.service WHERE is_only;
  -- A pause above the maximum was stored before the clock jumped backward.
  IF v_began < s.sweep_not_before AND s.sweep_not_before <= v_began + c_longest_rest THEN
    RETURN;
  END IF;
  v_now := least(clock_timestamp(), to_timestamp(p_now_us / 1000000.0));
  WITH due AS MATERIALIZED (
    SELECT c.ctid AS place,
      claimlock.keep_until(c.state, c.ended, c.lease_end, c.expires, c.spent, v_memory) AS keep_until,
      c.response_body IS NOT NULL AND c.response_until <= v_now AS is_to_erase
    FROM claimlock.claims c
    WHERE c.sweep_at <= v_now
    ORDER BY c.sweep_at
    LIMIT p_batch
    FOR UPDATE SKIP LOCKED
  ), gone AS (
    DELETE FROM claimlock.claims c USING due
      WHERE c.ctid = due.place AND coalesce(due.keep_until <= v_now, true)
      RETURNING c.version
  ), recorded AS (
    -- Not during a recovery, or a row written after the loss would make the lost ones appear swept.
    UPDATE claimlock.recovery r SET swept_version = g.version FROM (SELECT max(version) AS version FROM gone) g
      WHERE r.is_only AND NOT r.is_pending AND r.swept_version < g.version
  ), kept AS (
    -- The visible state does not change, so neither does the version.
    UPDATE claimlock.claims c SET
      response_header_names = CASE WHEN NOT due.is_to_erase THEN c.response_header_names END,
      response_header_values = CASE WHEN NOT due.is_to_erase THEN c.response_header_values END,
      response_body = CASE WHEN NOT due.is_to_erase THEN c.response_body END,
      sweep_at = least(CASE WHEN NOT due.is_to_erase AND c.response_body IS NOT NULL THEN c.response_until END, due.keep_until)
    FROM due
      WHERE c.ctid = due.place AND due.keep_until > v_now
      RETURNING due.is_to_erase
  )
  SELECT (SELECT count(*) FROM gone), count(*) FILTER (WHERE k.is_to_erase), count(*) FILTER (WHERE NOT k.is_to_erase)
    INTO deleted, erased, postponed
    FROM kept k;

  IF deleted + erased + postponed >= p_batch THEN
    v_rest := least(2 * (clock_timestamp() - v_began), c_longest_rest);
  END IF;
  -- Not every time, or an idle ledger would receive a write every second.
  IF p_now_us > 0
    AND (v_rest IS NOT NULL OR (s.swept_at BETWEEN v_now - c_noted_every AND v_now + c_noted_every) IS NOT TRUE)
  THEN
    UPDATE claimlock.service SET swept_at = v_now, sweep_not_before = clock_timestamp() + v_rest WHERE is_only;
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
  REVOKE ALL ON FUNCTION claimlock.recovery_state, claimlock.skip_versions FROM PUBLIC;
  FOR v_role IN
    SELECT CASE WHEN a.grantee = 0 THEN 'PUBLIC' ELSE a.grantee::regrole::text END
    FROM pg_proc p, aclexplode(coalesce(p.proacl, acldefault('f', p.proowner))) a WHERE p.oid = 'claimlock.adopt'::regproc
  LOOP
    EXECUTE format('GRANT EXECUTE ON FUNCTION claimlock.recovery_state, claimlock.skip_versions TO %s', v_role);
  END LOOP;
END
$$;
