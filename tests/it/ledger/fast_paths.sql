-- Random batches for fast_paths.rs. Few keys and tokens, so that they collide within a batch and meet rows in every state.
SET track_functions = 'pl';
CREATE FUNCTION pick(VARIADIC choices anycompatiblearray) RETURNS anycompatible
LANGUAGE sql AS 'SELECT choices[1 + floor(random() * cardinality(choices))]';

CREATE FUNCTION generate(round int) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
  PERFORM setseed(round / 1000.0);
  DROP TABLE IF EXISTS requests, claims, completions;
  CREATE TEMP TABLE requests AS SELECT n, now + pick(-1, 0, 9, 9, 9) AS late, pick(0, now + n) AS highest, pick('t', 't', 'u') AS t,
    pick('', '', 's') AS s, (round / 2 + pick(0, 1, 2, 3))::text AS k, pick('a', 'a', 'a', 'b') AS token,
    int4send(round * 100 + n) AS bytes, pick('{x}', '{x}', '{y,x}', '{y}')::bytea[] AS hashes, pick(500, 9000) AS lease,
    pick(1000, 86400000) AS retention, pick(0, 1, 1, 2)::smallint AS policy, pick(true, true, false) AS has, pick(true, false) AS sealed,
    (ARRAY['h', n::text])[: n % 3] AS names, (ARRAY[n::text, ''])[: n % 3]::bytea[] AS vals, pick(NULL, 700, 99000000) AS kept,
    pick(NULL, 300, 90000000) AS response_kept, pick(NULL, NULL, now + 1) AS receipt
  FROM generate_series(1, 32) n, claimlock.us(now()) now;
  CREATE TEMP TABLE claims AS SELECT row_number() OVER (ORDER BY t, s, k) AS i, * FROM requests WHERE n <= round % 20;
  CREATE TEMP TABLE completions AS SELECT n - 19 AS i, * FROM requests WHERE n - 19 BETWEEN 1 AND round % 9;
  PERFORM claimlock.abandon_claim(late, 0, 3000, t, s, k, token, pick('NONE', 'UNKNOWN'), has, 'why', 5000) FROM requests WHERE n > 30;
  PERFORM claimlock.renew(late, 0, 3000, t, s, k, token, lease, bytes, n, 5000, 'stream', 1, 1) FROM requests WHERE n IN (28, 29, 30);
END
$$;

-- The arguments of a batch function. A name that ends in [] is a list.
CREATE FUNCTION arguments(source text, names text) RETURNS text LANGUAGE sql AS $$
  SELECT string_agg(format(CASE WHEN name LIKE '%[]'
    THEN 'ARRAY(SELECT unnest(%1$s) FROM %2$s), 0 || ARRAY(SELECT sum(cardinality(%1$s)) OVER (ORDER BY i)::int FROM %2$s)'
    ELSE 'ARRAY(SELECT %s FROM %s)' END, rtrim(name, '[]'), source), ', ') FROM string_to_table(names, ' ') name
$$;

-- Returns the replies and rows, and what the fast paths handled. Given that, it runs the general functions in the same order.
CREATE FUNCTION run(INOUT completed int[], OUT inserted bigint, OUT results text[]) LANGUAGE plpgsql AS $$
DECLARE
  v_version CONSTANT bigint := nextval('claimlock.version');
  v_calls CONSTANT bigint := coalesce(pg_stat_get_xact_function_calls('claimlock.claim'::regproc), 0);
BEGIN
  CREATE TEMP TABLE replies (id int, told claimlock.told) ON COMMIT DROP;
  IF completed IS NULL THEN
    EXECUTE format('INSERT INTO replies SELECT -request, told FROM claimlock.claim_batch(%s)
      UNION ALL SELECT * FROM claimlock.complete_batch(%s)',
      arguments('claims', 'late highest 3000 t s k token bytes hashes[] n::text k||n lease retention policy 5000 sha256(bytes)'),
      arguments('completions', 'late t s k token hashes[] has n names[] vals[] bytes lease sealed kept response_kept'));
    completed := ARRAY(SELECT id FROM replies WHERE id > 0);
    SELECT count(*) + v_calls - coalesce(pg_stat_get_xact_function_calls('claimlock.claim'::regproc), 0) INTO inserted FROM claims;
  ELSE
    INSERT INTO replies SELECT -i, claimlock.claim(
      late, highest, 3000, t, s, k, token, bytes, hashes, n::text, k || n, lease, retention, policy, 5000, sha256(bytes)) FROM claims;
  END IF;
  INSERT INTO replies SELECT i, claimlock.complete_claim(
    late, highest, 3000, t, s, k, token, hashes, has, n, names, vals, bytes, lease, sealed, kept, response_kept, receipt, 7, 2, 900, 'x'
  ) FROM completions WHERE i NOT IN (SELECT id FROM replies) ORDER BY i <> ALL (completed), i;
  SET CONSTRAINTS ALL IMMEDIATE;
  results := ARRAY(SELECT (r || jsonb_build_object('version', (r ->> 'version')::bigint > v_version))::text FROM (
    SELECT to_jsonb(told) || jsonb_build_object('id', id) AS r FROM replies UNION ALL SELECT to_jsonb(o) FROM claimlock.open_claims o
    UNION ALL SELECT to_jsonb(c) FROM claimlock.claims c WHERE c.version > v_version OR c.key IN (SELECT k FROM requests)
  ) everything ORDER BY 1);
END
$$;
