-- Functions for operators and scheduled jobs. The clients never call them.

-- Ends a function with a JSON result, so that no further step starts. NULL restarts its schedule instead.
-- Returns the results of the steps that have begun, which may be more than the operator has seen. A pending call's is null.
CREATE OR REPLACE FUNCTION claimlock_settle(id text, result text) RETURNS json LANGUAGE plpgsql AS $$
#variable_conflict use_variable
DECLARE
  f claimlock_resumables;
BEGIN
  UPDATE claimlock_resumables AS r SET tries = 0, due_at = now(), give_up_at = claimlock_after((step->'give_up_ms')::float8)
  WHERE r.id = id RETURNING * INTO f;
  IF NOT FOUND THEN
    PERFORM claimlock_raise('CL011', concat('function ', id, ' is not unfinished; read claimlock_unfinished again'));
  ELSIF result IS NOT NULL THEN
    PERFORM claimlock_store(f.step, result, '');
  END IF;
  RETURN (
    SELECT coalesce(json_object_agg(name, e.result::json ORDER BY created_at), '{}') FROM claimlock_effects AS e
    WHERE claim = f.claim AND name = ANY (f.steps) AND NOT unsent
  );
END $$;

-- Stores the JSON result of a pending call. NULL declares that the try had no effect, which allows another.
CREATE OR REPLACE FUNCTION claimlock_resolve(id text, tries int, result text) RETURNS void LANGUAGE plpgsql AS $$
#variable_conflict use_variable
BEGIN
  IF json_typeof(result::json) = 'null' THEN
    PERFORM claimlock_raise('22023', 'pass NULL without quotes to allow another try, or a result other than null');
  END IF;
  UPDATE claimlock_effects AS e SET result = claimlock_checked(result), unsent = result IS NULL, at = clock_timestamp(),
    presumed_unsent = e.presumed_unsent OR result IS NULL
  WHERE e.id = id AND e.tries = tries AND e.tries > 0 AND e.result IS NULL;
  IF NOT FOUND THEN
    PERFORM claimlock_raise('CL011', concat('try ', tries, ' of call ', id, ' is not pending; read claimlock_pending again'));
  END IF;
END $$;

-- The statement that a client logs if it could not send claimlock_withdraw. It changes the call, and returns true, only if that
-- invocation's try is the only one that is pending. So it is safe to run at any time.
CREATE OR REPLACE FUNCTION claimlock_resolve_unsent(id text, invocation text) RETURNS boolean LANGUAGE plpgsql AS $$
#variable_conflict use_variable
BEGIN
  UPDATE claimlock_effects AS e SET unsent = true, at = clock_timestamp()
  WHERE e.id = id AND e.started_by = invocation AND e.tries > 0 AND e.result IS NULL AND NOT e.unsent
    AND NOT coalesce(e.is_resend, e.tries > 1);
  RETURN FOUND;
END $$;

-- Deletes the steps of claims that have no pending call or unfinished function, and were not used within age.
-- Returns the number of deleted rows. Call it again, in a new transaction, until that is 0.
-- The settings keep the planner from reading the whole table for each batch.
CREATE OR REPLACE FUNCTION claimlock_sweep(age interval DEFAULT '35 days', batch int DEFAULT 10000) RETURNS bigint
LANGUAGE plpgsql SET enable_hashjoin = off SET enable_mergejoin = off SET enable_seqscan = off SET enable_bitmapscan = off
SET jit = off AS $$
DECLARE
  cutoff timestamptz := clock_timestamp() - age;
  deleted bigint;
BEGIN
  -- An interval without a unit, such as '35', is in seconds.
  IF (age >= interval '1 day' AND batch > 0) IS NOT TRUE THEN
    PERFORM claimlock_raise('22023', 'age must be at least 1 day, and batch must be positive');
  END IF;
  WITH locked AS (
    SELECT claim FROM claimlock_effects WHERE at < cutoff AND claim IN (
      SELECT claim FROM claimlock_effects AS e WHERE at < cutoff AND NOT EXISTS (
        SELECT FROM claimlock_effects AS s WHERE claim = e.claim AND (at >= cutoff OR (NOT unsent AND (result IS NULL
          OR (resumable IS NOT NULL AND NOT EXISTS (SELECT FROM claimlock_effects WHERE claim = s.claim AND id = s.resumable)))))
      ) ORDER BY at LIMIT batch
    ) FOR UPDATE SKIP LOCKED
  )
  -- A row that could not be locked is in use, so its whole claim stays.
  DELETE FROM claimlock_effects WHERE claim IN (
    SELECT claim FROM locked GROUP BY claim HAVING count(*) = (SELECT count(*) FROM claimlock_effects WHERE claim = locked.claim)
  );
  GET DIAGNOSTICS deleted = ROW_COUNT;
  RETURN deleted;
END $$;
