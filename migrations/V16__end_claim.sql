-- compatible
-- Lets an operator end a running claim. The row stays in flight until its lease expires, and its token is spent with class 3. Every
-- function thus refuses that token and waits for the lease. Only complete_claim has to change, because it must accept the token.

-- V3 describes the common parameters.
-- Kinds:
--   resolved   a second row is the claim before the call. A retry changes nothing
--   left       the grant p_fence is not in flight
--   late
CREATE FUNCTION claimlock.end_claim(
  p_not_after bigint, p_highest bigint, p_memory_ms bigint, p_tenant text, p_scope text, p_key text,
  p_fence bigint, p_reason text
) RETURNS SETOF claimlock.told
LANGUAGE plpgsql VOLATILE
SET search_path = pg_catalog, pg_temp SET lock_timeout = '50ms' SET enable_seqscan = off
AS $$
DECLARE
  v_memory CONSTANT interval := p_memory_ms * interval '1 ms';
  v_epoch CONSTANT bigint := (SELECT e.epoch FROM claimlock.epoch e WHERE e.is_only);
  v_now timestamptz;
  v_before claimlock.told;
  r claimlock.claims;
BEGIN
  SELECT * INTO r FROM claimlock.claims c WHERE c.tenant = p_tenant AND c.scope = p_scope AND c.key = p_key FOR UPDATE;
  v_now := clock_timestamp();
  IF claimlock.us(v_now) > p_not_after THEN
    RETURN NEXT claimlock.told_late(claimlock.us(v_now), v_epoch);
    RETURN;
  END IF;
  r := claimlock.remembered(r, v_now, v_memory);
  r.response_body := NULL;
  IF (r.state = 'in_flight' AND r.fencing_token = p_fence AND v_now < r.expires) IS NOT TRUE THEN
    RETURN NEXT claimlock.tell(r, v_now, 'left', NULL, NULL, v_epoch);
    RETURN;
  END IF;

  v_before := claimlock.tell(r, v_now, 'resolved', NULL, NULL, v_epoch);
  IF (claimlock.spent_as(r, r.token, v_now, v_memory)).reason IS NULL THEN
    -- Any longer would keep the row, with its checkpoint, beyond its retention.
    r.spent := claimlock.spend(r.spent, r.token, 'FORCED', r.expires + v_memory, 3, NULL, v_now);
    r.abandon_reason := p_reason;
    -- Neither a rollback nor the end of a stream may shorten the lease.
    r.nonce := NULL;
    r.before := NULL;
    r.kept_by := NULL;
    r := claimlock.save(r, v_memory);
  END IF;
  RETURN NEXT claimlock.tell(r, v_now, 'resolved', NULL, NULL, v_epoch);
  RETURN NEXT v_before;
END
$$;

-- As in V4, but the holder of a grant that an operator ended can complete it until it is taken over.
CREATE OR REPLACE FUNCTION claimlock.complete_claim(
  p_not_after bigint, p_highest bigint, p_memory_ms bigint, p_tenant text, p_scope text, p_key text,
  p_token text, p_digests bytea[], p_has_response boolean, p_status int, p_header_names text[], p_header_values bytea[],
  p_body bytea, p_body_bytes bigint, p_sealed boolean, p_retention_ms bigint, p_response_retention_ms bigint,
  p_receipt_expires_us bigint, p_receipt_fence bigint, p_receipt_attempt bigint, p_receipt_retention_ms bigint,
  p_receipt_fingerprint bytea
) RETURNS claimlock.told
LANGUAGE plpgsql VOLATILE
SET search_path = pg_catalog, pg_temp SET lock_timeout = '50ms' SET enable_seqscan = off
AS $$
DECLARE
  v_memory CONSTANT interval := p_memory_ms * interval '1 ms';
  v_epoch bigint;
  v_now timestamptz;
  v_now_us bigint;
  v_state text;
  v_spent claimlock.spent_token;
  v_exists boolean;
  v_by_receipt boolean;
  r claimlock.claims;
  b claimlock.claims;
BEGIN
  SELECT e.epoch INTO v_epoch FROM claimlock.epoch e WHERE e.is_only;
  FOR v_attempt IN 1 .. 5 LOOP
    SELECT * INTO r FROM claimlock.claims c
      WHERE c.tenant = p_tenant AND c.scope = p_scope AND c.key = p_key FOR UPDATE SKIP LOCKED;
    IF NOT FOUND THEN
      PERFORM claimlock.refuse_open(p_tenant, p_scope, p_key);
      SELECT * INTO r FROM claimlock.claims c
        WHERE c.tenant = p_tenant AND c.scope = p_scope AND c.key = p_key FOR UPDATE;
    END IF;
    v_exists := FOUND;
    v_now := clock_timestamp();
    v_now_us := claimlock.us(v_now);
    IF v_now_us > p_not_after THEN
      RETURN claimlock.told_late(v_now_us, v_epoch);
    END IF;
    IF v_now >= r.expires OR r.state = 'none' OR cardinality(r.spent) > 0 THEN
      r := claimlock.remembered(r, v_now, v_memory);
    END IF;
    v_state := CASE WHEN v_now < r.expires THEN r.state ELSE 'none' END;
    IF v_state = 'in_flight' AND r.token = p_token AND cardinality(r.spent) > 0 THEN
      r.spent := ARRAY(SELECT s FROM unnest(r.spent) s WHERE NOT (s.token = p_token AND s.class = 3));
    END IF;
    IF r.version IS NOT NULL AND (v_state = 'none' OR cardinality(r.spent) > 0) THEN
      v_spent := claimlock.spent_as(r, p_token, v_now, v_memory);
    END IF;

    IF v_spent.reason = 'COMPLETED' AND v_spent.digest = ANY (p_digests) THEN
      r.response_body := NULL;
      RETURN claimlock.tell(r, v_now, 'completed', 'COMPLETED', NULL, v_epoch);
    END IF;
    IF v_state = 'completed' THEN
      r.response_body := NULL;
      IF r.token = p_token AND r.digest = ANY (p_digests) THEN
        RETURN claimlock.tell(r, v_now, 'completed', NULL, NULL, v_epoch);
      END IF;
      RETURN claimlock.tell(r, v_now, 'lost', 'COMPLETED', NULL, v_epoch);
    END IF;
    IF v_spent.reason IS NOT NULL THEN
      r.response_body := NULL;
      RETURN claimlock.tell(r, v_now, 'lost', v_spent.reason, NULL, v_epoch);
    END IF;

    -- A receipt is valid if the row has at most the fencing token of a grant that was rolled back.
    IF coalesce(r.state, 'none') = 'none' AND coalesce(cardinality(r.spent), 0) = 0 AND v_now_us < p_receipt_expires_us THEN
      -- The ledger lost the grant, so rebuild it from the receipt.
      b := r;
      r := claimlock.blank(p_tenant, p_scope, p_key);
      r.token := p_token;
      r.fencing_token := p_receipt_fence;
      -- A receipt can be forged, so it must not raise future fencing tokens.
      r.last_fencing_token := greatest(b.last_fencing_token, least(p_receipt_fence, greatest(v_now_us, p_highest)));
      r.attempt := p_receipt_attempt;
      r.retention_ms := p_receipt_retention_ms;
      r.fingerprint := p_receipt_fingerprint;
      r.sweep_at := coalesce(b.sweep_at, v_now + coalesce(p_retention_ms, r.retention_ms) * interval '1 ms');
      IF v_exists THEN
        r := claimlock.save(r, v_memory);
      ELSE
        INSERT INTO claimlock.claims AS c (tenant, scope, key, version, sweep_at)
          VALUES (p_tenant, p_scope, p_key, 0, r.sweep_at)
          ON CONFLICT (tenant, scope, key) DO NOTHING;
        IF NOT FOUND THEN
          CONTINUE;
        END IF;
      END IF;
      v_by_receipt := true;
    ELSIF v_state IN ('none', 'abandoned') THEN
      r.response_body := NULL;
      RETURN claimlock.tell(r, v_now, 'lost', 'NOT_FOUND', NULL, v_epoch);
    ELSIF r.token <> p_token THEN
      RETURN claimlock.tell(r, v_now, 'lost', 'TAKEN_OVER', NULL, v_epoch);
    END IF;

    r := claimlock.save_completed(
      r, v_now, coalesce(p_retention_ms, r.retention_ms), p_digests[1], p_has_response, p_status, p_header_names,
      p_header_values, p_body, p_body_bytes, p_sealed, p_response_retention_ms
    );
    RETURN claimlock.tell(r, v_now, 'completed', NULL, v_by_receipt, v_epoch);
  END LOOP;
  RAISE EXCEPTION 'a claim changed each time that it was looked at' USING ERRCODE = 'lock_not_available';
END
$$;

-- The roles that may resolve claims may end them, so that existing grants are enough.
DO $$
DECLARE
  v_role text;
BEGIN
  REVOKE ALL ON FUNCTION claimlock.end_claim FROM PUBLIC;
  FOR v_role IN
    SELECT CASE WHEN a.grantee = 0 THEN 'PUBLIC' ELSE a.grantee::regrole::text END
    FROM pg_proc p, aclexplode(coalesce(p.proacl, acldefault('f', p.proowner))) a WHERE p.oid = 'claimlock.resolve'::regproc
  LOOP
    EXECUTE format('GRANT EXECUTE ON FUNCTION claimlock.end_claim TO %s', v_role);
  END LOOP;
END
$$;
