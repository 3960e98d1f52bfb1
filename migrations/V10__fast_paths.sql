-- compatible
-- optional
-- Set-based fast paths for group commit. They write and return exactly what claimlock.claim and claimlock.complete_claim would.
--
-- Each parameter has one element per request. Lists, such as header names, are concatenated and followed by their offsets: request
-- i has the elements from offsets[i] + 1 to offsets[i + 1]. A request without a result row is left to the general function.
--
-- Batches do not deadlock: each inserts in key order, then locks existing rows in key order, then completes without waiting.

-- Inserts all new keys at once, and calls claimlock.claim for the others. The requests must be sorted by key.
CREATE FUNCTION claimlock.claim_batch(
  p_not_after bigint[], p_highest bigint[], p_memory_ms bigint[], p_tenant text[], p_scope text[], p_key text[],
  p_token text[], p_nonce bytea[], p_fingerprints bytea[], p_offsets int[], p_operation text[], p_holder text[],
  p_lease_ms bigint[], p_retention_ms bigint[], p_policy smallint[], p_max_retention_ms bigint[], p_origin bytea[]
) RETURNS TABLE (request int, told claimlock.told)
LANGUAGE plpgsql VOLATILE
SET search_path = pg_catalog, pg_temp SET lock_timeout = '30ms' SET enable_seqscan = off SET plan_cache_mode = force_generic_plan
AS $$
DECLARE
  v_epoch bigint;
  v_inserted claimlock.claims[];
  v_next int := 1;
  v_now_us bigint;
  r claimlock.claims;
BEGIN
  IF cardinality(p_key) = 0 OR current_setting('transaction_isolation') <> 'read committed' THEN
    RETURN;
  END IF;
  WITH inserted AS (
    INSERT INTO claimlock.claims AS c (
      tenant, scope, key, state, token, nonce, holder, origin, fingerprint, operation, attempt, policy, retention_ms,
      lease_ms, fencing_token, last_fencing_token, claimed, renewed, lease_end, expires, receipts_until, version, sweep_at
    ) SELECT
      p_tenant[i], p_scope[i], p_key[i], 'in_flight', p_token[i], p_nonce[i], p_holder[i], p_origin[i],
      p_fingerprints[p_offsets[i] + 1], p_operation[i], 1, p_policy[i], p_retention_ms[i], p_lease_ms[i], fence, fence, now, now,
      lease_end, expires, expires, nextval('claimlock.version'), lease_end + p_retention_ms[i] * interval '1 ms'
    FROM (
      -- ON CONFLICT alone would wait for an application that has updated the row. NOT EXISTS could be planned as a full scan.
      SELECT i, clock_timestamp() AS now FROM generate_subscripts(p_key, 1) i
      WHERE (SELECT true FROM claimlock.claims o WHERE o.tenant = p_tenant[i] AND o.scope = p_scope[i] AND o.key = p_key[i]) IS NULL
    ) absent,
    LATERAL (SELECT greatest(claimlock.us(now), p_highest[i] + 1) AS fence, now + p_lease_ms[i] * interval '1 ms' AS lease_end) l,
    LATERAL (SELECT claimlock.expiry('in_flight', p_policy[i], false, lease_end, p_retention_ms[i], p_max_retention_ms[i]) AS expires) x
    WHERE claimlock.us(now) <= p_not_after[i]
    ON CONFLICT (tenant, scope, key) DO NOTHING
    RETURNING c
  )
  SELECT e.epoch, ARRAY(SELECT c FROM inserted) INTO v_epoch, v_inserted FROM claimlock.epoch e WHERE e.is_only;
  v_now_us := claimlock.us(clock_timestamp());

  -- The inserted rows are in request order.
  FOR i IN 1 .. cardinality(p_key) LOOP
    request := i;
    r := v_inserted[v_next];
    IF (r.tenant, r.scope, r.key, r.token, r.nonce) = (p_tenant[i], p_scope[i], p_key[i], p_token[i], p_nonce[i])
      AND claimlock.us(r.claimed) <= p_not_after[i]
    THEN
      v_next := v_next + 1;
      told := ROW(
        claimlock.us(r.claimed), 'claimed', NULL, false, v_epoch, r.version, r.state, r.token, r.fencing_token, r.fencing_token, 1,
        r.policy, r.lease_ms, r.retention_ms, r.lease_ms * 1000, 0, 0, NULL, claimlock.us(r.expires - r.claimed), r.fingerprint,
        r.operation, r.holder, false, false, NULL, 0, '', r.origin, NULL, NULL, NULL, NULL, NULL, NULL, NULL, NULL,
        '{}', '{}', '{}', '{}', '{}', claimlock.us(r.expires - r.claimed)
      )::claimlock.told;
      -- The INSERT may have waited, for example for the rollback of this very request.
      IF v_now_us > p_not_after[i] THEN
        DELETE FROM claimlock.claims c WHERE c.tenant = r.tenant AND c.scope = r.scope AND c.key = r.key;
        told := claimlock.told_late(v_now_us, v_epoch);
      END IF;
    ELSE
      told := claimlock.claim(
        p_not_after[i], p_highest[i], p_memory_ms[i], p_tenant[i], p_scope[i], p_key[i], p_token[i], p_nonce[i],
        p_fingerprints[p_offsets[i] + 1 : p_offsets[i + 1]], p_operation[i], p_holder[i], p_lease_ms[i], p_retention_ms[i],
        p_policy[i], p_max_retention_ms[i], p_origin[i]
      );
    END IF;
    RETURN NEXT;
  END LOOP;
END
$$;

-- Completes the unlocked claims that are in flight under the request's token and have no spent tokens. These need no receipt.
CREATE FUNCTION claimlock.complete_batch(
  p_not_after bigint[], p_tenant text[], p_scope text[], p_key text[], p_token text[], p_digests bytea[], p_digest_offsets int[],
  p_has_response boolean[], p_status int[], p_names text[], p_name_offsets int[], p_values bytea[], p_value_offsets int[],
  p_body bytea[], p_body_bytes bigint[], p_sealed boolean[], p_retention_ms bigint[], p_response_retention_ms bigint[]
) RETURNS TABLE (request int, told claimlock.told)
LANGUAGE plpgsql VOLATILE
SET search_path = pg_catalog, pg_temp SET lock_timeout = '50ms' SET enable_seqscan = off SET plan_cache_mode = force_generic_plan
AS $$
BEGIN
  IF cardinality(p_key) = 0 OR current_setting('transaction_isolation') <> 'read committed' THEN
    RETURN;
  END IF;
  RETURN QUERY
  UPDATE claimlock.claims c SET
    state = 'completed', ended = now, retention_ms = kept_ms, expires = now + kept_ms * interval '1 ms', taken_over = false,
    checkpoint = NULL, checkpoint_sequence = 0, nonce = NULL, before = NULL, digest = p_digests[p_digest_offsets[i] + 1],
    response_until = CASE WHEN j IS NOT NULL THEN due END, response_status = p_status[j], response_body_bytes = p_body_bytes[j],
    response_sealed = p_sealed[j], response_body = p_body[j],
    response_header_names = p_names[p_name_offsets[j] + 1 : p_name_offsets[j + 1]],
    response_header_values = p_values[p_value_offsets[j] + 1 : p_value_offsets[j + 1]],
    version = nextval('claimlock.version'), sweep_at = claimlock.sweep_at(c.sweep_at, due, kept_ms)
  FROM (
    -- Without a response, j is NULL, and so is everything that it indexes.
    SELECT i, CASE WHEN p_has_response[i] THEN i END AS j, place, kept_ms, clock_timestamp() AS now
    FROM generate_subscripts(p_key, 1) i, LATERAL (
      SELECT h.ctid AS place, coalesce(p_retention_ms[i], h.retention_ms) AS kept_ms FROM claimlock.claims h
      WHERE h.tenant = p_tenant[i] AND h.scope = p_scope[i] AND h.key = p_key[i] AND h.token = p_token[i]
        AND h.state = 'in_flight' AND cardinality(h.spent) = 0
      FOR UPDATE SKIP LOCKED
    ) locked
  ) held,
  LATERAL (SELECT now + least(p_response_retention_ms[j], kept_ms) * interval '1 ms' AS due) d
  WHERE c.ctid = place AND now < c.expires AND claimlock.us(now) <= p_not_after[i]
  -- claimlock.tell would read the response back.
  RETURNING i, ROW(
    claimlock.us(now), 'completed', NULL, NULL, (SELECT e.epoch FROM claimlock.epoch e WHERE e.is_only), c.version, c.state, c.token,
    c.fencing_token, c.last_fencing_token, c.attempt, c.policy, c.lease_ms, c.retention_ms, claimlock.us(c.lease_end - now),
    claimlock.us(now - c.claimed), claimlock.us(now - c.renewed), 0, claimlock.us(c.expires - now), c.fingerprint, c.operation,
    c.holder, false, false, NULL, 0, c.abandon_reason, c.origin, c.response_status, NULL, NULL, NULL, c.response_body_bytes,
    c.response_sealed, claimlock.us(c.response_until - now), c.digest, '{}', '{}', '{}', '{}', '{}', claimlock.us(c.receipts_until - now)
  )::claimlock.told;
END
$$;

-- The roles that may claim may run the fast paths, so that existing grants are enough.
DO $$
DECLARE
  v_role text;
BEGIN
  REVOKE ALL ON FUNCTION claimlock.claim_batch, claimlock.complete_batch FROM PUBLIC;
  FOR v_role IN
    SELECT CASE WHEN a.grantee = 0 THEN 'PUBLIC' ELSE a.grantee::regrole::text END
    FROM pg_proc p, aclexplode(coalesce(p.proacl, acldefault('f', p.proowner))) a WHERE p.oid = 'claimlock.claim'::regproc
  LOOP
    EXECUTE format('GRANT EXECUTE ON FUNCTION claimlock.claim_batch, claimlock.complete_batch TO %s', v_role);
  END LOOP;
END
$$;
