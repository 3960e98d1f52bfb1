-- compatible
-- Resolution by etag, and an index of open claims: MARK_UNCERTAIN grants that are in flight or uncertain.
--
-- The index is a table, because a partial index on the state would block writes while it is built and cost every completion its
-- HOT update. Triggers maintain it, so it covers every server version. Its functions are SECURITY DEFINER and need no table grants.

-- Requests queue behind a waiting lock, so wait only briefly each time. The first lock interrupts autovacuum and blocks no request.
DO $$
DECLARE
  c_timeout CONSTANT text := current_setting('lock_timeout');
BEGIN
  LOCK TABLE claimlock.claims IN SHARE UPDATE EXCLUSIVE MODE;
  SET LOCAL lock_timeout = '100ms';
  FOR v_attempt IN 1 .. 60 LOOP
    BEGIN
      LOCK TABLE claimlock.claims IN ACCESS EXCLUSIVE MODE;
      PERFORM set_config('lock_timeout', c_timeout, true);
      RETURN;
    EXCEPTION WHEN lock_not_available THEN
      PERFORM pg_sleep(0.9);
    END;
  END LOOP;
  RAISE EXCEPTION 'a transaction or backup has used claimlock.claims for over a minute; migrate again when it has ended';
END
$$;

-- Equals fencing_token if the grant was renewed, completed or abandoned after its lease had ended.
ALTER TABLE claimlock.claims ADD COLUMN late_fencing_token bigint;

CREATE TABLE claimlock.open_claims (
  fencing_token bigint NOT NULL,
  tenant text COLLATE "C" NOT NULL,
  scope text COLLATE "C" NOT NULL,
  key text COLLATE "C" NOT NULL,
  expires timestamptz NOT NULL,
  -- Its expiry was reported. The entry stays as long as the claim's row, in case the clock is wrong.
  is_reported boolean NOT NULL DEFAULT false,
  PRIMARY KEY (fencing_token, tenant, scope, key)
);

-- The progress of adding the claims that predate the triggers.
CREATE TABLE claimlock.open_claims_scan (
  is_only boolean PRIMARY KEY DEFAULT true CHECK (is_only),
  -- Block numbers are valid for one file only.
  filenode oid,
  next_block bigint NOT NULL DEFAULT 0,
  -- The value of service.lost_before when the scan finished, so that a restored ledger is scanned again.
  finished_for bigint
);
INSERT INTO claimlock.open_claims_scan DEFAULT VALUES;

CREATE FUNCTION claimlock.is_open(state text, policy smallint) RETURNS boolean
LANGUAGE sql IMMUTABLE PARALLEL SAFE
RETURN policy = 2 AND state IN ('in_flight', 'given_up');

CREATE FUNCTION claimlock.track_claim() RETURNS trigger
LANGUAGE plpgsql SECURITY DEFINER
SET search_path = pg_catalog, pg_temp SET enable_seqscan = off
AS $$
DECLARE
  v_now CONSTANT timestamptz := clock_timestamp();
  v_is_open CONSTANT boolean := claimlock.is_open(NEW.state, NEW.policy);
  v_is_same_grant CONSTANT boolean := NEW.fencing_token = OLD.fencing_token;
BEGIN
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

CREATE TRIGGER track_insert AFTER INSERT ON claimlock.claims
FOR EACH ROW WHEN (new.policy = 2) EXECUTE FUNCTION claimlock.track_claim();

-- Deferred, because an application's transaction can complete a claim within its lease and commit long after it.
CREATE CONSTRAINT TRIGGER track_update AFTER UPDATE ON claimlock.claims DEFERRABLE INITIALLY DEFERRED
FOR EACH ROW WHEN (
  new.version <> old.version AND (old.policy = 2 OR new.policy = 2 OR greatest(new.renewed, new.ended) >= old.lease_end)
) EXECUTE FUNCTION claimlock.track_claim();

-- Adds the open claims of the next p_blocks table blocks to the index, and returns whether it is complete.
CREATE FUNCTION claimlock.build_index(p_blocks int) RETURNS boolean
LANGUAGE plpgsql VOLATILE SECURITY DEFINER
SET search_path = pg_catalog, pg_temp SET lock_timeout = '50ms' SET enable_seqscan = off
AS $$
DECLARE
  v_filenode CONSTANT oid := pg_relation_filenode('claimlock.claims');
  v_lost_before CONSTANT bigint := (SELECT v.lost_before FROM claimlock.service v WHERE v.is_only);
  v_is_complete boolean := EXISTS (SELECT FROM claimlock.open_claims_scan s WHERE s.is_only AND s.finished_for = v_lost_before);
  v_from bigint;
BEGIN
  IF v_is_complete OR p_blocks = 0 THEN
    RETURN v_is_complete;
  END IF;
  SELECT CASE WHEN s.filenode = v_filenode THEN s.next_block ELSE 0 END INTO v_from
    FROM claimlock.open_claims_scan s WHERE s.is_only FOR UPDATE SKIP LOCKED;
  IF NOT FOUND THEN
    RETURN false;
  END IF;
  INSERT INTO claimlock.open_claims
    SELECT c.fencing_token, c.tenant, c.scope, c.key, c.expires FROM claimlock.claims c
      WHERE c.ctid >= format('(%s,0)', v_from)::tid AND c.ctid < format('(%s,0)', v_from + p_blocks)::tid
        AND claimlock.is_open(c.state, c.policy) AND now() < c.expires
    ON CONFLICT DO NOTHING;
  v_is_complete := (v_from + p_blocks) * current_setting('block_size')::int >= pg_relation_size('claimlock.claims');
  UPDATE claimlock.open_claims_scan SET
    filenode = CASE WHEN NOT v_is_complete THEN v_filenode END, next_block = v_from + p_blocks,
    finished_for = CASE WHEN v_is_complete THEN v_lost_before END
  WHERE is_only;
  RETURN v_is_complete;
END
$$;

-- A page of the index from the fencing token p_from. Entries with equal fencing tokens stay on one page.
--   p_prune     removes the entries of grants that have ended, and reports those that expired
-- Kinds:
--   uncertain   with the time since its lease ended and until it expires
--   expired     it expired unresolved; returned once
--   more        the last row; the next page starts at its fencing token
CREATE FUNCTION claimlock.read_index(p_from bigint, p_limit int, p_prune boolean)
RETURNS TABLE (kind text, fencing_token bigint, tenant text, scope text, key text, age_us bigint, left_us bigint)
LANGUAGE plpgsql VOLATILE SECURITY DEFINER
SET search_path = pg_catalog, pg_temp SET lock_timeout = '50ms' SET enable_seqscan = off
SET enable_bitmapscan = off SET enable_hashjoin = off SET enable_mergejoin = off
AS $$
DECLARE
  v_now CONSTANT timestamptz := clock_timestamp();
  v_last CONSTANT bigint := (
    SELECT o.fencing_token FROM claimlock.open_claims o WHERE o.fencing_token >= p_from
      ORDER BY o.fencing_token OFFSET p_limit - 1 LIMIT 1
  );
  v_has_expired boolean;
  e record;
BEGIN
  FOR e IN
    SELECT o.*, o.ctid AS place, c.state, c.lease_end, c.expires AS claim_expires
    FROM claimlock.open_claims o
    LEFT JOIN claimlock.claims c ON c.tenant = o.tenant AND c.scope = o.scope AND c.key = o.key
      AND c.fencing_token = o.fencing_token AND claimlock.is_open(c.state, c.policy)
    WHERE o.fencing_token BETWEEN p_from AND coalesce(v_last, 9007199254740992)
  LOOP
    kind := NULL;
    IF v_now < e.claim_expires THEN
      kind := CASE WHEN e.state = 'given_up' OR v_now >= e.lease_end THEN 'uncertain' END;
    ELSIF p_prune AND e.state IS NULL THEN
      DELETE FROM claimlock.open_claims o WHERE o.ctid = e.place RETURNING NOT o.is_reported AND v_now >= o.expires INTO v_has_expired;
      kind := CASE WHEN v_has_expired THEN 'expired' END;
    ELSIF p_prune AND NOT e.is_reported THEN
      UPDATE claimlock.open_claims o SET is_reported = true WHERE o.ctid = e.place AND NOT o.is_reported RETURNING 'expired' INTO kind;
    END IF;
    IF kind IS NOT NULL THEN
      SELECT e.fencing_token, e.tenant, e.scope, e.key, claimlock.us(v_now - e.lease_end), claimlock.us(e.claim_expires - v_now)
        INTO fencing_token, tenant, scope, key, age_us, left_us;
      RETURN NEXT;
    END IF;
  END LOOP;
  IF v_last IS NOT NULL THEN
    kind := 'more';
    fencing_token := v_last + 1;
    RETURN NEXT;
  END IF;
END
$$;

-- Identifies what an operator inspected.
CREATE FUNCTION claimlock.etag(r claimlock.claims, now timestamptz) RETURNS text
LANGUAGE plpgsql STABLE PARALLEL SAFE
AS $$
BEGIN
  RETURN left(encode(sha256(convert_to(json_build_array(
    r.tenant, r.scope, r.key, r.state, r.state = 'in_flight' AND now < r.lease_end, r.policy, r.fencing_token,
    claimlock.us(r.lease_end), claimlock.us(r.renewed), claimlock.us(r.ended), claimlock.us(r.response_until),
    encode(r.digest, 'hex'), encode(sha256(r.checkpoint), 'hex')
  )::text, 'UTF8')), 'hex'), 16);
END
$$;

-- A claim as it was committed, without the bytes of its response.
--   is_late   it was renewed, completed or abandoned after its lease had ended
CREATE FUNCTION claimlock.inspect(
  p_tenant text, p_scope text, p_key text, OUT told claimlock.told, OUT etag text, OUT is_late boolean
)
LANGUAGE plpgsql VOLATILE
SET search_path = pg_catalog, pg_temp SET lock_timeout = '50ms' SET enable_seqscan = off
AS $$
DECLARE
  v_now timestamptz;
  r claimlock.claims;
BEGIN
  SELECT * INTO r FROM claimlock.claims c WHERE c.tenant = p_tenant AND c.scope = p_scope AND c.key = p_key;
  v_now := clock_timestamp();
  r.response_body := NULL;
  told := claimlock.tell(r, v_now, 'claim', NULL, NULL, NULL);
  etag := claimlock.etag(r, v_now);
  -- A claim that was completed by receipt has no lease.
  is_late := coalesce(r.late_fencing_token = r.fencing_token OR r.ended > coalesce(r.lease_end, '-infinity'), false);
END
$$;

-- Like claimlock.resolve, but compares the etag instead of the fencing token. The resolution 'extend' keeps an uncertain claim for
-- p_retention_ms from now; for 'complete', that is the retention of the response.
CREATE FUNCTION claimlock.resolve_inspected(
  p_not_after bigint, p_highest bigint, p_memory_ms bigint, p_tenant text, p_scope text, p_key text,
  p_etag text, p_resolution text, p_digests bytea[], p_has_response boolean, p_status int, p_header_names text[],
  p_header_values bytea[], p_body bytea, p_body_bytes bigint, p_sealed boolean, p_retention_ms bigint
) RETURNS SETOF claimlock.told
LANGUAGE plpgsql VOLATILE
SET search_path = pg_catalog, pg_temp SET lock_timeout = '50ms' SET enable_seqscan = off
AS $$
DECLARE
  v_epoch CONSTANT bigint := (SELECT e.epoch FROM claimlock.epoch e WHERE e.is_only);
  v_now timestamptz;
  v_matches boolean;
  v_before claimlock.told;
  r claimlock.claims;
BEGIN
  SELECT * INTO r FROM claimlock.claims c WHERE c.tenant = p_tenant AND c.scope = p_scope AND c.key = p_key FOR UPDATE;
  v_now := clock_timestamp();
  v_matches := claimlock.etag(r, v_now) = p_etag;
  IF p_resolution = 'extend' AND v_matches AND claimlock.is_open(r.state, r.policy) AND v_now >= r.lease_end AND v_now < r.expires
    AND claimlock.us(v_now) <= p_not_after
  THEN
    v_before := claimlock.tell(r, v_now, 'resolved', NULL, NULL, v_epoch);
    r.expires := greatest(r.expires, v_now + p_retention_ms * interval '1 ms');
    RETURN NEXT claimlock.tell(claimlock.save(r, p_memory_ms * interval '1 ms'), v_now, 'resolved', NULL, NULL, v_epoch);
    RETURN NEXT v_before;
    RETURN;
  END IF;
  -- No grant has a negative fencing token, so that leaves the claim alone.
  RETURN QUERY SELECT * FROM claimlock.resolve(
    p_not_after, p_highest, p_memory_ms, p_tenant, p_scope, p_key,
    CASE WHEN v_matches AND p_resolution <> 'extend' THEN coalesce(r.fencing_token, -1) ELSE -1 END,
    p_resolution, p_digests, p_has_response, p_status, p_header_names, p_header_values, p_body, p_body_bytes, p_sealed, p_retention_ms
  );
END
$$;

-- The roles that may resolve claims may run the new functions, so that existing grants are enough.
DO $$
DECLARE
  v_function regprocedure;
  v_role text;
BEGIN
  FOR v_function IN
    SELECT p.oid FROM pg_proc p WHERE p.pronamespace = 'claimlock'::regnamespace
      AND p.proname IN ('is_open', 'track_claim', 'build_index', 'read_index', 'etag', 'inspect', 'resolve_inspected')
  LOOP
    EXECUTE format('REVOKE ALL ON FUNCTION %s FROM PUBLIC', v_function);
    FOR v_role IN
      SELECT CASE WHEN a.grantee = 0 THEN 'PUBLIC' ELSE a.grantee::regrole::text END
      FROM pg_proc p, aclexplode(coalesce(p.proacl, acldefault('f', p.proowner))) a WHERE p.oid = 'claimlock.resolve'::regproc
    LOOP
      EXECUTE format('GRANT EXECUTE ON FUNCTION %s TO %s', v_function, v_role);
    END LOOP;
  END LOOP;
END
$$;
