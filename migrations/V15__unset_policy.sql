-- compatible
-- Lets p_policy be 0, for a request that names no policy. A new claim then gets MARK_UNCERTAIN (2). A stored policy stays, because
-- 0 is the least strict. Nothing else changes: V3 and V10 describe the parameters and replies, and the functions keep their grants.

CREATE OR REPLACE FUNCTION claimlock.claim(
  p_not_after bigint, p_highest bigint, p_memory_ms bigint, p_tenant text, p_scope text, p_key text,
  p_token text, p_nonce bytea, p_fingerprints bytea[], p_operation text, p_holder text, p_lease_ms bigint,
  p_retention_ms bigint, p_policy smallint, p_max_retention_ms bigint, p_origin bytea
) RETURNS claimlock.told
LANGUAGE plpgsql VOLATILE
SET search_path = pg_catalog, pg_temp SET lock_timeout = '30ms' SET enable_seqscan = off
AS $$
DECLARE
  v_memory CONSTANT interval := p_memory_ms * interval '1 ms';
  v_lease CONSTANT interval := p_lease_ms * interval '1 ms';
  v_new_policy CONSTANT smallint := coalesce(nullif(p_policy, 0), 2);
  v_epoch bigint;
  v_is_locked boolean := false;
  v_exists boolean;
  v_now timestamptz;
  v_now_us bigint;
  v_state text;
  v_spent claimlock.spent_token;
  v_is_changed boolean;
  v_kind text;
  v_reason text;
  v_already_held boolean;
  r claimlock.claims;
  b claimlock.claims;
BEGIN
  SELECT e.epoch INTO v_epoch FROM claimlock.epoch e WHERE e.is_only;
  FOR v_attempt IN 1 .. 6 LOOP
    IF v_is_locked THEN
      SELECT * INTO r FROM claimlock.claims c
        WHERE c.tenant = p_tenant AND c.scope = p_scope AND c.key = p_key FOR UPDATE;
    ELSE
      SELECT * INTO r FROM claimlock.claims c
        WHERE c.tenant = p_tenant AND c.scope = p_scope AND c.key = p_key;
    END IF;
    v_exists := FOUND;
    v_now := clock_timestamp();
    v_now_us := claimlock.us(v_now);
    IF v_now_us > p_not_after THEN
      RETURN claimlock.told_late(v_now_us, v_epoch);
    END IF;

    IF NOT v_exists THEN
      INSERT INTO claimlock.claims AS c (
        tenant, scope, key, state, token, nonce, holder, origin, fingerprint, operation, attempt, policy, retention_ms,
        lease_ms, fencing_token, last_fencing_token, claimed, renewed, lease_end, expires, receipts_until, version, sweep_at
      ) SELECT
        p_tenant, p_scope, p_key, 'in_flight', p_token, p_nonce, p_holder, p_origin, p_fingerprints[1], p_operation, 1,
        v_new_policy, p_retention_ms, p_lease_ms, v.fence, v.fence, v_now, v_now, v_now + v_lease, v.expires, v.expires,
        -- Without the time that MARK_UNCERTAIN adds, or each completion would have to update it.
        nextval('claimlock.version'), v_now + v_lease + p_retention_ms * interval '1 ms'
      FROM (SELECT
        greatest(v_now_us, p_highest + 1) AS fence,
        claimlock.expiry('in_flight', v_new_policy, false, v_now + v_lease, p_retention_ms, p_max_retention_ms) AS expires
      ) v
      ON CONFLICT (tenant, scope, key) DO NOTHING
      RETURNING * INTO r;
      IF NOT FOUND THEN
        CONTINUE;
      END IF;
      -- The INSERT may have waited for another one that was rolled back.
      IF claimlock.us(clock_timestamp()) > p_not_after THEN
        DELETE FROM claimlock.claims c WHERE c.tenant = p_tenant AND c.scope = p_scope AND c.key = p_key;
        RETURN claimlock.told_late(claimlock.us(clock_timestamp()), v_epoch);
      END IF;
      RETURN claimlock.tell(r, v_now, 'claimed', NULL, false, v_epoch);
    END IF;

    IF v_now >= r.expires OR r.state = 'none' OR cardinality(r.spent) > 0 THEN
      r := claimlock.remembered(r, v_now, v_memory);
    END IF;
    v_state := CASE WHEN v_now < r.expires THEN r.state ELSE 'none' END;

    IF v_state <> 'none' AND r.fingerprint <> ALL (p_fingerprints) THEN
      RETURN claimlock.tell(r, v_now, 'mismatch', NULL, NULL, v_epoch);
    END IF;

    v_spent := NULL;
    IF v_state = 'none' OR cardinality(r.spent) > 0 THEN
      v_spent := claimlock.spent_as(r, p_token, v_now, v_memory);
    END IF;
    IF v_state = 'completed' OR (v_spent.reason = 'COMPLETED' AND r.state = 'completed' AND r.token = p_token) THEN
      IF v_state = 'none' THEN
        r.response_body := NULL;
      END IF;
      RETURN claimlock.tell(r, v_now, 'replay', NULL, NULL, v_epoch);
    END IF;
    IF v_spent.reason IS NOT NULL THEN
      RETURN claimlock.tell(r, v_now, 'lost', v_spent.reason, NULL, v_epoch);
    END IF;

    IF v_state IN ('in_flight', 'given_up') THEN
      v_is_changed := p_policy > r.policy;
      IF v_is_changed THEN
        r.policy := p_policy;
        r.expires := claimlock.expiry(r.state, r.policy, r.taken_over, r.lease_end, r.retention_ms, p_max_retention_ms);
      END IF;
      -- A stricter policy also applies to the record that a rollback of the current grant would restore.
      IF p_policy = 2 AND r.token <> p_token AND claimlock.is_laxer(r.before) THEN
        b := jsonb_populate_record(NULL::claimlock.claims, r.before);
        IF v_now < b.expires THEN
          b.policy := p_policy;
          b.expires := claimlock.expiry(b.state, b.policy, b.taken_over, b.lease_end, b.retention_ms, p_max_retention_ms);
          r.before := jsonb_strip_nulls(to_jsonb(b));
          v_is_changed := true;
        END IF;
      END IF;

      v_kind := NULL;
      v_reason := NULL;
      v_already_held := NULL;
      IF r.token = p_token AND v_state = 'in_flight' THEN
        v_kind := 'claimed';
        v_is_changed := true;
        -- The same nonce is the same request, which the server has retried after losing its connection.
        v_already_held := r.nonce IS DISTINCT FROM p_nonce;
        IF v_already_held THEN
          r.nonce := NULL;
          r.before := NULL;
        END IF;
        r.lease_end := greatest(r.lease_end, v_now + v_lease);
        r.renewed := v_now;
        r.expires := claimlock.expiry(r.state, r.policy, r.taken_over, r.lease_end, r.retention_ms, p_max_retention_ms);
        r.receipts_until := greatest(r.receipts_until, r.expires);
      ELSIF r.token = p_token THEN
        v_kind := 'lost';
        v_reason := 'RELEASED';
      ELSIF v_now < r.lease_end THEN
        v_kind := 'in_flight';
      ELSIF r.policy = 2 THEN
        v_kind := 'uncertain';
      END IF;
      IF v_kind IS NOT NULL AND (v_is_locked OR NOT v_is_changed) THEN
        IF v_is_changed THEN
          r := claimlock.save(r, v_memory);
        END IF;
        RETURN claimlock.tell(r, v_now, v_kind, v_reason, v_already_held, v_epoch);
      END IF;
    END IF;

    IF v_is_locked THEN
      EXIT;
    END IF;
    IF EXISTS (
      SELECT FROM claimlock.claims c WHERE c.tenant = p_tenant AND c.scope = p_scope AND c.key = p_key
        AND NOT pg_try_advisory_xact_lock_shared(claimlock.application(c.xmax))
    ) THEN
      RETURN claimlock.tell(r, v_now, 'open', NULL, NULL, v_epoch);
    END IF;
    v_is_locked := true;
    -- If this was the last attempt, nothing may be granted, because the row is not locked.
    v_exists := false;
  END LOOP;
  IF NOT v_exists THEN
    RETURN claimlock.tell(r, v_now, 'busy', NULL, NULL, v_epoch);
  END IF;
  -- This request has been rolled back, so nobody would receive or abandon its grant.
  IF r.nonce = p_nonce THEN
    RETURN claimlock.tell(r, v_now, 'lost', 'RELEASED', NULL, v_epoch);
  END IF;

  -- Grant the key: it has no holder, or the holder's lease has expired.
  b := r;
  r := claimlock.blank(p_tenant, p_scope, p_key);
  r.state := 'in_flight';
  r.token := p_token;
  r.nonce := p_nonce;
  r.holder := p_holder;
  r.origin := p_origin;
  r.fingerprint := p_fingerprints[1];
  r.operation := p_operation;
  r.attempt := 1;
  r.policy := v_new_policy;
  r.retention_ms := p_retention_ms;
  r.lease_ms := p_lease_ms;
  r.fencing_token := greatest(b.last_fencing_token + 1, v_now_us, p_highest + 1);
  r.last_fencing_token := r.fencing_token;

  IF b.version IS NOT NULL THEN
    r.receipts_until := b.receipts_until;
    r.spent := b.spent;
    IF v_state = 'none' THEN
      IF b.token <> p_token AND b.state = 'in_flight' THEN
        r.spent := claimlock.spend(r.spent, b.token, 'TAKEN_OVER', b.lease_end + v_memory, 1, NULL, v_now);
      ELSIF b.token <> p_token AND b.state = 'completed' THEN
        r.spent := claimlock.spend(r.spent, b.token, 'COMPLETED', b.ended + v_memory, 1, b.digest, v_now);
      ELSIF b.token <> p_token AND b.state = 'given_up' THEN
        r.spent := claimlock.spend(r.spent, b.token, 'RELEASED', b.ended + v_memory, 1, NULL, v_now);
      END IF;
      b.operation := '';
      b.holder := '';
      b.abandon_reason := '';
    ELSE
      r.checkpoint := b.checkpoint;
      r.attempt := b.attempt + 1;
      r.taken_over := b.taken_over;
      IF v_state = 'in_flight' THEN
        r.spent := claimlock.spend(r.spent, b.token, 'TAKEN_OVER', v_now + v_memory, 1, NULL, v_now);
        r.taken_over := true;
      ELSIF v_state = 'given_up' THEN
        r.spent := claimlock.spend(r.spent, b.token, 'RELEASED', b.ended + v_memory, 1, NULL, v_now);
        r.taken_over := true;
      END IF;
      IF r.taken_over THEN
        r.policy := greatest(b.policy, p_policy);
        r.retention_ms := greatest(b.retention_ms, p_retention_ms);
      END IF;
    END IF;
    r.before := claimlock.before(b);
  END IF;

  r.claimed := v_now;
  r.renewed := v_now;
  r.lease_end := v_now + v_lease;
  r.expires := claimlock.expiry(r.state, r.policy, r.taken_over, r.lease_end, r.retention_ms, p_max_retention_ms);
  r.receipts_until := greatest(r.receipts_until, r.expires);
  r.sweep_at := coalesce(b.sweep_at, r.lease_end + r.retention_ms * interval '1 ms');
  RETURN claimlock.tell(claimlock.save(r, v_memory), v_now, 'claimed', NULL, false, v_epoch);
END
$$;

CREATE OR REPLACE FUNCTION claimlock.claim_batch(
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
      p_fingerprints[p_offsets[i] + 1], p_operation[i], 1, new_policy, p_retention_ms[i], p_lease_ms[i], fence, fence, now, now,
      lease_end, expires, expires, nextval('claimlock.version'), lease_end + p_retention_ms[i] * interval '1 ms'
    FROM (
      -- ON CONFLICT alone would wait for an application that has updated the row. NOT EXISTS could be planned as a full scan.
      SELECT i, clock_timestamp() AS now, coalesce(nullif(p_policy[i], 0), 2)::smallint AS new_policy
      FROM generate_subscripts(p_key, 1) i
      WHERE (SELECT true FROM claimlock.claims o WHERE o.tenant = p_tenant[i] AND o.scope = p_scope[i] AND o.key = p_key[i]) IS NULL
    ) absent,
    LATERAL (SELECT greatest(claimlock.us(now), p_highest[i] + 1) AS fence, now + p_lease_ms[i] * interval '1 ms' AS lease_end) l,
    LATERAL (SELECT claimlock.expiry('in_flight', new_policy, false, lease_end, p_retention_ms[i], p_max_retention_ms[i]) AS expires) x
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
