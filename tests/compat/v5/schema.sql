-- Claimlock's application schema, version 2, for steps, resumable functions and fence. Requires PostgreSQL 13 or newer.
-- It is one statement, is safe to apply again, upgrades an older version in use, and never replaces a newer one.
DO $schema$
DECLARE
  is_new boolean;
  adds_resumables boolean;
  adds_audit boolean;
BEGIN
PERFORM pg_advisory_xact_lock(hashtext('claimlock_schema'));
IF to_regproc('claimlock_schema_version') IS NOT NULL THEN
  IF claimlock_schema_version() > 2 THEN
    RETURN;
  END IF;
END IF;

CREATE OR REPLACE FUNCTION claimlock_schema_version() RETURNS int LANGUAGE sql IMMUTABLE AS 'SELECT 2';

CREATE OR REPLACE FUNCTION claimlock_raise(code text, message text) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
  RAISE USING ERRCODE = code, MESSAGE = message;
END $$;

-- Runs at commit, so that a step's writes cannot commit without its result.
CREATE OR REPLACE FUNCTION claimlock_require_result() RETURNS trigger LANGUAGE plpgsql SET enable_seqscan = off AS $$
BEGIN
  PERFORM FROM claimlock_effects WHERE claim = new.claim AND id = new.id AND result IS NOT NULL;
  IF NOT FOUND THEN
    PERFORM claimlock_raise('CL011', 'step "' || new.name || '" cannot commit without its result: pass once an open transaction, '
      || 'not a pool or an autocommit connection, and commit only after once has succeeded');
  END IF;
  RETURN NULL;
END $$;

is_new := to_regclass('claimlock_effects') IS NULL;
IF is_new THEN
  -- One row for each step: a named use of once or call_once under a claim. Version 2 adds columns below.
  CREATE TABLE claimlock_effects (
    claim text COLLATE "C" NOT NULL, -- the claim's identity
    id text COLLATE "C" NOT NULL,    -- the step's reference
    scope text NOT NULL,
    key text NOT NULL,
    name text NOT NULL,
    request text NOT NULL,           -- the digest of the request
    issuer text,                     -- the user's identity provider, if known
    result text,                     -- JSON
    types text,                      -- a client's record of the types that JSON would lose
    tries int NOT NULL,              -- 0 for once; otherwise the number of the call's latest try
    unsent boolean NOT NULL DEFAULT false, -- that try had no effect
    started_by text,                 -- the invocation of call_once, or else the attempt, that started that try
    used_by text NOT NULL,           -- the latest attempt to use the step
    created_at timestamptz NOT NULL DEFAULT clock_timestamp(),
    at timestamptz NOT NULL DEFAULT clock_timestamp(), -- when a pending try started; otherwise the latest write or replay
    PRIMARY KEY (claim, id)
  );
  -- No index depends on the result, so that storing it is a heap-only update.
  CREATE INDEX claimlock_effects_at ON claimlock_effects (at);
  CREATE INDEX claimlock_effects_calls ON claimlock_effects (id) WHERE tries > 0;
  CREATE CONSTRAINT TRIGGER claimlock_require_result AFTER INSERT ON claimlock_effects DEFERRABLE INITIALLY DEFERRED
    FOR EACH ROW WHEN (new.tries = 0 AND new.result IS NULL) EXECUTE FUNCTION claimlock_require_result();
END IF;

IF to_regclass('claimlock_fences') IS NULL THEN
  CREATE TABLE claimlock_fences (tenant text, resource text, token bigint NOT NULL, PRIMARY KEY (tenant, resource));
END IF;

adds_resumables := to_regclass('claimlock_resumables') IS NULL;
IF adds_resumables THEN
  -- One row for each resumable function that has no result. Other steps never use it, so they need no privilege on it.
  CREATE TABLE claimlock_resumables (
    id text COLLATE "C" PRIMARY KEY,    -- the reference of 'resumable:NAME'
    claim text COLLATE "C" NOT NULL,
    name text NOT NULL,
    step jsonb NOT NULL,                -- the arguments of claimlock_open, which a resumer uses in place of a claim
    input text NOT NULL,                -- JSON
    steps text[] NOT NULL DEFAULT '{}', -- the names of the steps that were reached
    tries int NOT NULL DEFAULT 0,       -- by resumers
    created_at timestamptz NOT NULL DEFAULT clock_timestamp(),
    due_at timestamptz,                 -- NULL once resumers have given up
    give_up_at timestamptz NOT NULL
  );
  CREATE INDEX claimlock_resumables_due ON claimlock_resumables (name, due_at);
END IF;

adds_audit := to_regclass('claimlock_audit') IS NULL;
IF adds_audit THEN
  -- One row for each change by `claimlock steps` or the console. It has no key or result, and the sweep keeps it.
  CREATE TABLE claimlock_audit (
    claim text COLLATE "C" NOT NULL,
    id text COLLATE "C" NOT NULL, -- the reference of the call or function
    action text NOT NULL,         -- record, allow-retry, resume or end
    role text NOT NULL DEFAULT session_user,
    operator text NOT NULL,       -- the user and host, as the tool reports them
    reason text NOT NULL,
    at timestamptz NOT NULL,
    PRIMARY KEY (claim, at, id)
  );
  CREATE INDEX claimlock_audit_id ON claimlock_audit (id);
END IF;

-- An index on "result IS NULL" would cost once its heap-only update, so pending calls are indexed by a column of their own.
CREATE OR REPLACE FUNCTION claimlock_index_pending() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
  new.index_as := CASE WHEN new.tries > 0 AND new.result IS NULL AND NOT new.unsent THEN 'pending' END;
  RETURN new;
END $$;

-- Parses a client's arguments. Ends the transaction if the client stalls in it, unless the application has set its own limit.
CREATE OR REPLACE FUNCTION claimlock_enter(arguments text) RETURNS jsonb LANGUAGE plpgsql AS $$
DECLARE
  a jsonb := arguments;
  timeout text := current_setting('idle_in_transaction_session_timeout');
BEGIN
  IF (a->'version')::int > claimlock_schema_version() THEN
    PERFORM claimlock_raise('CL013', 'this client needs version ' || (a->>'version') || ' of the Claimlock schema: '
      || 'apply the output of a newer `claimlock schema`');
  END IF;
  -- A day is the default of some hosted databases. Only resumable functions override it, because released programs may rely on it.
  IF timeout = '0' OR a->>'idle_timeout_ms' IS NOT NULL OR (a->>'resumable' IS NOT NULL AND timeout::interval >= '1 day') THEN
    timeout := coalesce(a->>'idle_timeout_ms', greatest(2 * (a->'lease_ms')::int, 60000)::text);
    timeout := set_config('idle_in_transaction_session_timeout', timeout, true);
  END IF;
  RETURN a;
END $$;

CREATE OR REPLACE FUNCTION claimlock_differs(request text, issuer text, s jsonb) RETURNS boolean LANGUAGE sql IMMUTABLE
AS $$ SELECT request <> s->>'request' OR issuer <> s->>'issuer' $$;

-- Inserts a step's row, unless it exists or any step of the claim belongs to a different request.
CREATE OR REPLACE FUNCTION claimlock_insert(s jsonb, first_try int) RETURNS boolean LANGUAGE plpgsql AS $$
BEGIN
  INSERT INTO claimlock_effects (claim, id, scope, key, name, request, issuer, tries, started_by, used_by, resumable)
  SELECT s->>'claim', s->>'id', s->>'scope', s->>'key', s->>'name', s->>'request', s->>'issuer', first_try,
    coalesce(s->>'invocation', s->>'attempt'), s->>'attempt', s->>'resumable'
  WHERE NOT EXISTS (SELECT FROM claimlock_effects WHERE claim = s->>'claim' AND claimlock_differs(request, issuer, s))
  ON CONFLICT DO NOTHING;
  RETURN FOUND;
END $$;

-- Locks, checks and returns the row that prevented an insert.
CREATE OR REPLACE FUNCTION claimlock_existing(s jsonb, is_call boolean, is_rerun boolean) RETURNS record LANGUAGE plpgsql AS $$
DECLARE
  e record;
BEGIN
  SELECT * INTO e FROM claimlock_effects WHERE claim = s->>'claim' AND id = s->>'id' FOR UPDATE;
  IF EXISTS (SELECT FROM claimlock_effects WHERE claim = s->>'claim' AND claimlock_differs(request, issuer, s)) THEN
    PERFORM claimlock_raise('CL010', 'the key was used for a different request');
  ELSIF e.id IS NULL THEN
    PERFORM claimlock_raise('40001', 'step "' || (s->>'name') || '" was deleted concurrently; retry');
  ELSIF (e.tries > 0) <> is_call THEN
    PERFORM claimlock_raise('CL011', 'the name "' || e.name || '" is used with both once and call_once');
  ELSIF e.used_by = s->>'attempt' AND NOT e.unsent AND NOT is_rerun AND (e.started_by = s->>'invocation') IS NOT TRUE THEN
    PERFORM claimlock_raise('CL011', 'this attempt has already used the name "' || e.name || '". '
      || 'If a loop or a retry wrapper has repeated the same step, retry only the transaction that failed, '
      || 'or let the request fail and retry it with the same key. '
      || 'Never put a try number in a name, because the step would then happen twice. '
      || 'If these are different steps, such as one for each item, add the item''s ID to the name');
  ELSIF e.result IS NULL AND NOT is_call THEN
    PERFORM claimlock_raise('CL011', 'step "' || e.name || '" was committed without a result while its trigger was disabled');
  END IF;
  UPDATE claimlock_effects SET used_by = s->>'attempt', at = CASE WHEN result IS NULL THEN at ELSE clock_timestamp() END,
    resumable = CASE WHEN unsent THEN coalesce(s->>'resumable', resumable) ELSE coalesce(resumable, s->>'resumable') END
  WHERE claim = e.claim AND id = e.id;
  RETURN e;
END $$;

CREATE OR REPLACE FUNCTION claimlock_replay(s jsonb, e record) RETURNS text LANGUAGE plpgsql AS $$
BEGIN
  RETURN json_build_object('action', 'replay', 'result', e.result, 'types', e.types, 'warning',
    CASE WHEN e.created_at < clock_timestamp() - (s->>'retention_ms')::float8 * interval '1 ms' THEN
      'replaying step ' || e.id || ', which is older than the claim''s retention; a key must never be reused'
    END);
END $$;

CREATE OR REPLACE FUNCTION claimlock_checked(result text) RETURNS text LANGUAGE plpgsql AS $$
BEGIN
  IF octet_length(result) > 65536 THEN
    PERFORM claimlock_raise('CL011', 'the result has ' || octet_length(result) || ' bytes, and the limit is 65536; return an ID');
  END IF;
  RETURN result::json;
END $$;

-- once, before the callback.
-- Its functions avoid sequential scans of a small table, which under SERIALIZABLE conflict with every other step.
CREATE OR REPLACE FUNCTION claimlock_begin(step text) RETURNS text LANGUAGE plpgsql SET lock_timeout = '1s'
SET enable_seqscan = off AS $$
DECLARE
  s jsonb := claimlock_enter(step);
  e record;
BEGIN
  IF s->>'resumable' IS NOT NULL THEN
    PERFORM claimlock_reach(s);
  END IF;
  IF claimlock_insert(s, 0) THEN
    IF s->>'resumable' IS NOT NULL THEN
      PERFORM claimlock_admit(s);
    END IF;
    RETURN '{"action": "run"}';
  END IF;
  e := claimlock_existing(s, false, false);
  RETURN claimlock_replay(s, e);
END $$;

-- once, during the callback: whether the connection is still in the transaction in which the step began.
-- It raises no error, because the connection may now be in another request's transaction.
CREATE OR REPLACE FUNCTION claimlock_is_open(step text) RETURNS text LANGUAGE sql SET enable_seqscan = off AS $$
  SELECT json_build_object('is_open', count(*) > 0)::text FROM claimlock_effects
  WHERE claim = step::json->>'claim' AND id = step::json->>'id' AND started_by = step::json->>'attempt' AND result IS NULL
$$;

-- once, after the callback.
CREATE OR REPLACE FUNCTION claimlock_finish(step text, value text, value_types text) RETURNS text LANGUAGE plpgsql
SET enable_seqscan = off AS $$
DECLARE
  s jsonb := step;
BEGIN
  value := claimlock_checked(value);
  UPDATE claimlock_effects SET result = value, types = nullif(value_types, '')
  WHERE claim = s->>'claim' AND id = s->>'id' AND tries = 0 AND result IS NULL;
  IF NOT FOUND THEN
    PERFORM claimlock_raise('CL011', 'step "' || (s->>'name') || '" did not begin in this transaction: '
      || 'its callback must not commit or roll back');
  END IF;
  RETURN '{}';
END $$;

-- call_once, first statement. not_found is '0', or the try that the provider did not know.
CREATE OR REPLACE FUNCTION claimlock_intend(step text, not_found text) RETURNS text LANGUAGE plpgsql SET lock_timeout = '1s' AS $$
DECLARE
  s jsonb := claimlock_enter(step);
  rerun_after_ms float8 := s->>'rerun_after_ms';
  may_rerun boolean;
  e record;
BEGIN
  IF rerun_after_ms < (s->'lease_ms')::float8 THEN
    PERFORM claimlock_raise('CL011', 'rerun_after must be at least the lease, which is ' || (s->>'lease_ms') || ' ms');
  END IF;
  -- The call could repeat if a database crash lost its intent.
  IF current_setting('synchronous_commit') = 'off' THEN
    SET LOCAL synchronous_commit = on;
  END IF;
  IF s->>'resumable' IS NOT NULL THEN
    PERFORM claimlock_reach(s);
  END IF;
  IF claimlock_insert(s, 1) THEN
    IF s->>'resumable' IS NOT NULL THEN
      PERFORM claimlock_admit(s);
    END IF;
    RETURN '{"action": "run", "tries": 1}';
  END IF;
  e := claimlock_existing(s, true, not_found <> '0');
  IF e.result IS NOT NULL THEN
    RETURN claimlock_replay(s, e);
  ELSIF s->>'invocation' = ANY (e.withdrawn) OR (e.unsent AND e.started_by = s->>'invocation') THEN
    PERFORM claimlock_raise('55P03', 'this invocation of step "' || e.name || '" has already ended');
  ELSIF e.started_by = s->>'invocation' THEN
    -- The driver has sent this statement again, because it lost the first reply.
    RETURN json_build_object('action', 'run', 'tries', e.tries);
  END IF;
  may_rerun := (e.at < clock_timestamp() - rerun_after_ms * interval '1 ms') IS TRUE;
  IF e.unsent OR (may_rerun AND e.tries = not_found::int) THEN
    IF s->>'resumable' IS NOT NULL THEN
      PERFORM claimlock_admit(s);
    END IF;
    UPDATE claimlock_effects
    SET tries = tries + 1, unsent = false, started_by = coalesce(s->>'invocation', s->>'attempt'), at = clock_timestamp(),
      presumed_unsent = presumed_unsent OR NOT unsent
    WHERE claim = e.claim AND id = e.id;
    RETURN json_build_object('action', 'run', 'tries', e.tries + 1);
  END IF;
  RETURN json_build_object('action', 'recover', 'tries', e.tries, 'may_rerun', may_rerun);
END $$;

-- call_once, before the call: checks that the intent is committed, and that no other try or result has replaced it.
-- Here and in claimlock_unsent, the attempt also matches, because version 1 may have written the intent.
CREATE OR REPLACE FUNCTION claimlock_confirm(step text, try text) RETURNS text LANGUAGE plpgsql AS $$
DECLARE
  s jsonb := step;
  e record;
BEGIN
  SELECT * INTO e FROM claimlock_effects WHERE claim = s->>'claim' AND id = s->>'id' AND tries >= try::int;
  IF NOT FOUND OR pg_current_xact_id_if_assigned() IS NOT NULL THEN
    PERFORM claimlock_raise('CL011', 'call_once cannot run in a transaction, because a rollback would erase its record: '
      || 'pass an autocommit connection or pool for the primary');
  ELSIF e.tries <> try::int OR e.started_by NOT IN (s->>'attempt', coalesce(s->>'invocation', s->>'attempt'))
    OR e.unsent OR e.result IS NOT NULL THEN
    PERFORM claimlock_raise('55P03', 'another attempt has taken over step "' || e.name || '"');
  END IF;
  RETURN '{}';
END $$;

-- call_once, if the try had no effect.
CREATE OR REPLACE FUNCTION claimlock_unsent(step text, try text) RETURNS text LANGUAGE plpgsql AS $$
DECLARE
  s jsonb := step;
BEGIN
  UPDATE claimlock_effects SET unsent = true
  WHERE claim = s->>'claim' AND id = s->>'id' AND tries = try::int AND started_by IN (s->>'attempt', s->>'invocation')
    AND result IS NULL;
  IF NOT FOUND THEN
    PERFORM claimlock_raise('55P03', 'another attempt has taken over step "' || (s->>'name') || '"');
  END IF;
  RETURN '{}';
END $$;

-- call_once, at any time after an invocation has ended without an effect. It changes no other invocation's try.
CREATE OR REPLACE FUNCTION claimlock_withdraw(step text) RETURNS text LANGUAGE plpgsql SET lock_timeout = '1s' AS $$
DECLARE
  s jsonb := claimlock_enter(step);
  invocation text := s->>'invocation';
BEGIN
  IF invocation IS NULL THEN
    PERFORM claimlock_raise('CL011', 'claimlock_withdraw needs the step''s invocation');
  END IF;
  -- The intent may be uncommitted, which the insert waits for, or still on its way, which the row then refuses.
  PERFORM claimlock_insert(s, 1);
  UPDATE claimlock_effects
  SET unsent = unsent OR (started_by = invocation) IS TRUE, withdrawn = invocation || (array_remove(withdrawn, invocation))[1:99]
  WHERE claim = s->>'claim' AND id = s->>'id' AND tries > 0 AND result IS NULL;
  RETURN '{}';
END $$;

-- call_once, after the call or its recovery (try '0'). Returns the first result that was recorded.
CREATE OR REPLACE FUNCTION claimlock_record(step text, try text, value text, value_types text) RETURNS text LANGUAGE plpgsql AS $$
DECLARE
  s jsonb := step;
  e record;
BEGIN
  -- The usual case, in one write: the latest try is still pending.
  UPDATE claimlock_effects
  SET result = claimlock_checked(value), types = nullif(value_types, ''), at = clock_timestamp(), used_by = s->>'attempt',
    resumable = coalesce(resumable, s->>'resumable')
  WHERE claim = s->>'claim' AND id = s->>'id' AND tries = nullif(try::int, 0) AND result IS NULL AND NOT unsent
    AND NOT EXISTS (SELECT FROM claimlock_effects WHERE claim = s->>'claim' AND claimlock_differs(request, issuer, s));
  IF FOUND THEN
    RETURN json_build_object('result', value, 'types', nullif(value_types, ''), 'error', NULL, 'warning', NULL);
  END IF;
  -- The database may have lost the intent.
  PERFORM claimlock_insert(s, greatest(try::int, 1));
  e := claimlock_existing(s, true, true);
  IF e.result IS NULL THEN
    UPDATE claimlock_effects
    SET result = claimlock_checked(value), types = nullif(value_types, ''), unsent = false, at = clock_timestamp()
    WHERE claim = e.claim AND id = e.id RETURNING * INTO e;
  END IF;
  RETURN json_build_object('result', e.result, 'types', e.types, 'error', CASE WHEN try::int BETWEEN 1 AND e.tries - 1 THEN
    'try ' || try || ' of call ' || e.id || ' ended after try ' || e.tries || ' had started, so the call may have happened twice'
  END, 'warning', CASE WHEN try <> '0' AND e.result <> value THEN
    'call ' || e.id || ' returned a result that differs from the one already recorded, which is kept; check it with the provider'
  END);
END $$;

-- Resumable functions. A run is one execution of a function, by its caller or by a resumer.
-- A function has begun if one of its steps has a result or is pending.
CREATE OR REPLACE FUNCTION claimlock_has_begun(f claimlock_resumables) RETURNS boolean LANGUAGE plpgsql AS $$
BEGIN
  RETURN EXISTS (SELECT FROM claimlock_effects WHERE claim = f.claim AND name = ANY (f.steps) AND NOT unsent);
END $$;

-- Whether a provider may yet report a call of a function that has not begun. The function's input is then still needed.
CREATE OR REPLACE FUNCTION claimlock_may_begin(f claimlock_resumables) RETURNS boolean LANGUAGE plpgsql AS $$
BEGIN
  RETURN f.give_up_at > now()
    AND EXISTS (SELECT FROM claimlock_effects WHERE claim = f.claim AND name = ANY (f.steps) AND presumed_unsent);
END $$;

CREATE OR REPLACE FUNCTION claimlock_after(ms float8) RETURNS timestamptz LANGUAGE sql
AS $$ SELECT clock_timestamp() + ms * interval '1 ms' $$;

-- The steps that have returned in a run. A repeated name marks a retried transaction, which also undid the steps after it.
CREATE OR REPLACE FUNCTION claimlock_done(s jsonb) RETURNS text[] LANGUAGE plpgsql IMMUTABLE AS $$
DECLARE
  done text[] := array(SELECT jsonb_array_elements_text(s->'done'));
BEGIN
  RETURN done[1:coalesce(array_position(done, s->>'name') - 1, cardinality(done))];
END $$;

-- Refuses to build on a step that was rolled back. It takes no lock, so an uncommitted step gives this error and not a timeout.
CREATE OR REPLACE FUNCTION claimlock_require_committed(s jsonb) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
  done text[] := claimlock_done(s);
  step_name text;
  e record;
BEGIN
  FOREACH step_name IN ARRAY done LOOP
    SELECT * INTO e FROM claimlock_effects WHERE claim = s->>'claim' AND name = step_name AND result IS NOT NULL;
    IF NOT FOUND THEN
      PERFORM claimlock_raise('CL011', 'step "' || step_name || '" is not committed: commit its transaction inside the function, '
        || 'before the next step. Do not roll it back, and do not ignore SQL errors');
    -- If another run has committed the step after this one rolled it back, this run holds a result that was never stored.
    ELSIF step_name = done[cardinality(done)] AND e.tries = 0 AND s->>'attempt' NOT IN (e.started_by, e.used_by) THEN
      PERFORM claimlock_raise('55P03', 'another run has taken over after step "' || step_name || '", or it was rolled back');
    END IF;
  END LOOP;
END $$;

-- Refuses code that has taken another path, in which a renamed step would happen twice.
CREATE OR REPLACE FUNCTION claimlock_require_path(f claimlock_resumables, s jsonb) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
  skipped text := (
    SELECT min(name) FROM claimlock_effects
    WHERE claim = f.claim AND name = ANY (f.steps) AND NOT unsent AND id <> s->>'id' AND name <> ALL (claimlock_done(s))
  );
BEGIN
  IF skipped IS NOT NULL THEN
    PERFORM claimlock_raise('CL011', 'this run of "' || f.name || '" has skipped the recorded step "' || skipped || '": '
      || 'every run must use the same step names in the same order');
  END IF;
END $$;

-- Before each step of a function. The row's lock orders the step with other runs and with operators.
CREATE OR REPLACE FUNCTION claimlock_reach(s jsonb) RETURNS void LANGUAGE plpgsql SET enable_seqscan = off AS $$
BEGIN
  PERFORM claimlock_require_committed(s);
  UPDATE claimlock_resumables SET steps = array_remove(steps, s->>'name') || (s->>'name'),
    due_at = CASE WHEN due_at IS NOT NULL THEN greatest(due_at, claimlock_after((step->'delay_ms')::float8)) END
  WHERE id = s->>'resumable';
END $$;

-- Before a step of a function starts. An error undoes the statement that would have started it.
CREATE OR REPLACE FUNCTION claimlock_admit(s jsonb) RETURNS void LANGUAGE plpgsql SET enable_seqscan = off AS $$
DECLARE
  f claimlock_resumables;
BEGIN
  -- The name is missing if the row was inserted again after claimlock_reach, which then did not lock it.
  SELECT * INTO f FROM claimlock_resumables WHERE id = s->>'resumable' AND s->>'name' = ANY (steps) FOR UPDATE;
  IF NOT FOUND OR EXISTS (SELECT FROM claimlock_effects WHERE claim = f.claim AND id = f.id) THEN
    PERFORM claimlock_raise('55P03', 'step "' || (s->>'name') || '" cannot start, because its function has ended, '
      || 'or was opened in another database');
  ELSIF (s->'is_resumed')::boolean AND cardinality(claimlock_done(s)) = 0 THEN
    PERFORM claimlock_raise('55P03', 'a resumer never starts the first step, "' || (s->>'name') || '"');
  ELSIF EXISTS (SELECT FROM claimlock_effects WHERE claim = f.claim AND name = ANY (f.steps) AND resumable <> f.id AND NOT unsent) THEN
    -- Otherwise a renamed function and its predecessor could each create an order.
    PERFORM claimlock_raise('CL011', '"' || f.name || '" cannot continue the steps of another function: '
      || 'keep resuming a renamed function under its old name, and give the steps of different functions different names');
  END IF;
  PERFORM claimlock_require_path(f, s);
END $$;

-- Replaces a function's row with its result, which is stored like that of once.
CREATE OR REPLACE FUNCTION claimlock_store(s jsonb, value text, value_types text) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
  INSERT INTO claimlock_effects (claim, id, scope, key, name, request, issuer, result, types, tries, used_by)
  VALUES (s->>'claim', s->>'id', s->>'scope', s->>'key', s->>'name', s->>'request', s->>'issuer',
    claimlock_checked(value), nullif(value_types, ''), 0, coalesce(s->>'attempt', 'operator'))
  ON CONFLICT DO NOTHING;
  DELETE FROM claimlock_resumables WHERE id = s->>'id';
END $$;

-- run, before the function. Returns its result, or the first input that was stored.
CREATE OR REPLACE FUNCTION claimlock_open(step text, value text) RETURNS text LANGUAGE plpgsql SET lock_timeout = '1s'
SET enable_seqscan = off AS $$
DECLARE
  s jsonb := claimlock_enter(step);
  f claimlock_resumables;
BEGIN
  IF octet_length(value) > 65536 THEN
    PERFORM claimlock_raise('CL011', 'the input has ' || octet_length(value) || ' bytes, and the limit is 65536; pass an ID');
  END IF;
  -- The result is read after this insert, which waits for a concurrent claimlock_close.
  INSERT INTO claimlock_resumables AS r (id, claim, name, step, input, due_at, give_up_at)
  VALUES (s->>'id', s->>'claim', s->>'function', s - '{attempt,done}'::text[], value::json,
    claimlock_after((s->'delay_ms')::float8), claimlock_after((s->'give_up_ms')::float8))
  ON CONFLICT (id) DO UPDATE SET due_at = CASE WHEN r.due_at IS NOT NULL THEN greatest(r.due_at, excluded.due_at) END
  RETURNING * INTO f;
  IF claimlock_differs(f.step->>'request', f.step->>'issuer', s)
    OR EXISTS (SELECT FROM claimlock_effects WHERE claim = f.claim AND claimlock_differs(request, issuer, s)) THEN
    PERFORM claimlock_raise('CL010', 'the key was used for a different request');
  ELSIF EXISTS (SELECT FROM claimlock_effects WHERE claim = f.claim AND id = f.id) THEN
    DELETE FROM claimlock_resumables WHERE id = f.id;
    RETURN claimlock_replay(s, claimlock_existing(s, false, true));
  ELSIF f.steps <> '{}' AND NOT claimlock_has_begun(f) THEN
    -- Its call was never sent, so a new try gets the whole schedule, and does not raise an alert at once.
    UPDATE claimlock_resumables SET tries = 0, created_at = clock_timestamp(), due_at = claimlock_after((f.step->'delay_ms')::float8),
      give_up_at = claimlock_after((f.step->'give_up_ms')::float8)
    WHERE id = f.id;
  ELSIF f.steps <> '{}' THEN
    -- An attempt may run the function again after a failure, and so use its names again.
    UPDATE claimlock_effects SET used_by = '' WHERE claim = f.claim AND name = ANY (f.steps) AND used_by = s->>'attempt';
  END IF;
  RETURN json_build_object('action', 'run', 'input', f.input);
END $$;

-- run and resume, after the function has returned. Returns the first result that was stored.
CREATE OR REPLACE FUNCTION claimlock_close(step text, value text, value_types text) RETURNS text LANGUAGE plpgsql
SET lock_timeout = '1s' SET enable_seqscan = off AS $$
DECLARE
  s jsonb := step;
  f claimlock_resumables;
  e record;
BEGIN
  IF pg_current_xact_id_if_assigned() IS NOT NULL THEN
    PERFORM claimlock_raise('CL011', 'the function has returned, but its transaction is not committed: commit inside the function, '
      || 'and call run outside any transaction');
  END IF;
  PERFORM claimlock_require_committed(s);
  SELECT * INTO f FROM claimlock_resumables WHERE id = s->>'id' FOR UPDATE;
  IF FOUND THEN
    PERFORM claimlock_require_path(f, s);
    PERFORM claimlock_store(s, value, value_types);
  END IF;
  SELECT * INTO e FROM claimlock_effects WHERE claim = s->>'claim' AND id = s->>'id';
  IF NOT FOUND THEN
    PERFORM claimlock_raise('55P03', 'the function was discarded, because it had not begun within its delay');
  END IF;
  RETURN claimlock_replay(s, e);
END $$;

-- run, after the function has failed. Returns a result that another run or an operator has stored, or whether it has begun.
CREATE OR REPLACE FUNCTION claimlock_fail(step text) RETURNS text LANGUAGE plpgsql SET lock_timeout = '1s'
SET enable_seqscan = off AS $$
DECLARE
  s jsonb := step;
  f claimlock_resumables;
  e record;
BEGIN
  SELECT * INTO f FROM claimlock_resumables WHERE id = s->>'id' FOR UPDATE;
  SELECT * INTO e FROM claimlock_effects WHERE claim = s->>'claim' AND id = s->>'id';
  IF FOUND THEN
    RETURN claimlock_replay(s, e);
  ELSIF f.id IS NULL OR claimlock_has_begun(f) THEN
    RETURN '{"action": "keep"}';
  ELSIF NOT claimlock_may_begin(f) THEN
    DELETE FROM claimlock_resumables WHERE id = f.id;
  END IF;
  RETURN '{"action": "discard"}';
END $$;

-- resume: the next function that is due. Its try is counted first, because the input may crash the resumer.
CREATE OR REPLACE FUNCTION claimlock_take(function_name text) RETURNS text LANGUAGE plpgsql SET enable_seqscan = off
SET enable_bitmapscan = off AS $$
DECLARE
  f claimlock_resumables;
  delay_ms float8;
BEGIN
  LOOP
    SELECT * INTO f FROM claimlock_resumables WHERE name = function_name AND due_at < now()
    ORDER BY due_at LIMIT 1 FOR UPDATE SKIP LOCKED;
    delay_ms := (f.step->'delay_ms')::float8;
    IF NOT FOUND THEN
      RETURN '{"action": "none"}';
    ELSIF NOT claimlock_has_begun(f) THEN
      IF claimlock_may_begin(f) THEN
        UPDATE claimlock_resumables SET due_at = greatest(now(), claimlock_after(delay_ms)) WHERE id = f.id;
      ELSE
        DELETE FROM claimlock_resumables WHERE id = f.id;
      END IF;
    ELSIF f.give_up_at <= now() THEN
      UPDATE claimlock_resumables SET due_at = NULL WHERE id = f.id;
    ELSE
      UPDATE claimlock_resumables
      SET tries = tries + 1, due_at = least(give_up_at, claimlock_after(least(delay_ms * 2 ^ least(tries + 1, 60), 1e12)))
      WHERE id = f.id;
      -- A resumer may replay steps after the claim's retention, so it gets no warning about that.
      RETURN json_build_object('action', 'run', 'input', f.input,
        'step', f.step - 'retention_ms' || jsonb_build_object('attempt', gen_random_uuid(), 'is_resumed', true));
    END IF;
  END LOOP;
END $$;

-- For operators: ends a function with a JSON result, so that no further step starts. NULL restarts its schedule instead.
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

-- fence. The error also aborts the transaction of a caller that catches it.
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

-- For operators: stores the JSON result of a pending call. NULL declares that the try had no effect, which allows another.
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

-- For operators: the statement that a client logs if it could not send claimlock_withdraw. Returns whether that invocation's
-- try was pending. Otherwise it changes nothing, so it is safe to run at any time.
CREATE OR REPLACE FUNCTION claimlock_resolve_unsent(id text, invocation text) RETURNS boolean LANGUAGE plpgsql AS $$
#variable_conflict use_variable
BEGIN
  UPDATE claimlock_effects AS e SET unsent = true, at = clock_timestamp()
  WHERE e.id = id AND e.started_by = invocation AND e.tries > 0 AND e.result IS NULL AND NOT e.unsent;
  RETURN FOUND;
END $$;

-- For operators: deletes the steps of claims that have no pending call or unfinished function, and were not used within age.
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

-- Adds the columns of version 2. This comes last, because steps wait from the second lock until the commit.
IF NOT EXISTS (SELECT FROM pg_attribute WHERE attrelid = 'claimlock_effects'::regclass AND attname = 'index_as') THEN
DECLARE
  own_lock_timeout text := current_setting('lock_timeout');
  failures int := 0;
  scan_start timestamptz;
  scan_time interval;
  claims text[];
  command text;
BEGIN
  -- The first lock only waits for earlier writers. The scan then blocks nobody, and "at" identifies the writes that it misses.
  LOOP
    BEGIN
      -- Steps queue behind this request, so it is short. Autovacuum yields only to one that has waited for a second.
      PERFORM set_config('lock_timeout', CASE WHEN mod(failures, 20) = 19 THEN '1200ms' ELSE '300ms' END, true);
      IF to_regclass('claimlock_pending') IS NOT NULL THEN
        LOCK TABLE claimlock_pending IN ACCESS EXCLUSIVE MODE;
      END IF;
      LOCK TABLE claimlock_effects IN ACCESS EXCLUSIVE MODE;
      EXIT WHEN claims IS NOT NULL;
      scan_start := clock_timestamp();
      PERFORM claimlock_raise('CL000', 'releases the lock');
    EXCEPTION
      WHEN SQLSTATE 'CL000' THEN
        claims := array(SELECT claim FROM claimlock_effects WHERE tries > 0 AND result IS NULL AND NOT unsent);
        scan_time := clock_timestamp() - scan_start;
      WHEN lock_not_available THEN
        failures := failures + 1;
        IF failures = 60 THEN
          PERFORM claimlock_raise('55P03', 'claimlock_effects has been in use by other transactions for a minute, and nothing was '
            || 'changed: look for a long transaction or a backup in pg_stat_activity, and apply the schema again');
        END IF;
        PERFORM pg_sleep(0.7);
    END;
  END LOOP;
  PERFORM set_config('lock_timeout', own_lock_timeout, true);

  -- withdrawn: the latest 100 invocations whose intents are refused.
  ALTER TABLE claimlock_effects ADD COLUMN withdrawn text[];
  -- index_as: 'pending' for every pending call. It is not a boolean, which the planner would take to match half of the rows.
  IF current_setting('transaction_isolation') = 'read committed' AND NOT row_security_active('claimlock_effects') THEN
    ALTER TABLE claimlock_effects ADD COLUMN index_as text;
  ELSE
    -- This transaction may not see every pending call, so all existing rows are indexed.
    ALTER TABLE claimlock_effects ADD COLUMN index_as text DEFAULT 'pending';
    ALTER TABLE claimlock_effects ALTER COLUMN index_as DROP DEFAULT;
  END IF;
  CREATE TRIGGER claimlock_index_pending BEFORE INSERT OR UPDATE ON claimlock_effects FOR EACH ROW
    WHEN ((new.tries > 0 AND new.result IS NULL AND NOT new.unsent) <> (new.index_as IS NOT NULL))
    EXECUTE FUNCTION claimlock_index_pending();
  ALTER TABLE claimlock_effects ENABLE ALWAYS TRIGGER claimlock_index_pending;
  -- Building the index takes about as long as the scan.
  IF scan_time < interval '1 s' THEN
    CREATE INDEX claimlock_effects_pending ON claimlock_effects (at) WHERE index_as = 'pending';
  END IF;
  UPDATE claimlock_effects SET index_as = 'pending'
  WHERE (claim = ANY (claims) OR at >= scan_start - interval '1 s') AND tries > 0 AND result IS NULL AND NOT unsent
    AND index_as IS NULL;

  -- In a database where new functions are private, each gets the grants of its counterpart in version 1.
  FOR command IN
    SELECT 'GRANT EXECUTE ON FUNCTION ' || added || ' TO ' || coalesce(nullif(grantee, 0)::regrole::text, 'PUBLIC')
    FROM (VALUES ('claimlock_withdraw', 'claimlock_unsent'), ('claimlock_resolve_unsent', 'claimlock_resolve')) AS f (added, model),
      pg_proc, aclexplode(coalesce(proacl, acldefault('f', proowner)))
    WHERE pg_proc.oid = model::regproc
  LOOP
    EXECUTE command;
  END LOOP;
END;
END IF;

IF adds_resumables THEN
  -- resumable: the ID of the function that owns the step. The sweep reads it, because its roles may lack access to claimlock_resumables.
  -- presumed_unsent: an operator or rerun_after has ruled out a try, which its worker never confirmed.
  ALTER TABLE claimlock_effects ADD COLUMN IF NOT EXISTS resumable text COLLATE "C",
    ADD COLUMN IF NOT EXISTS presumed_unsent boolean NOT NULL DEFAULT false;
END IF;

IF NOT EXISTS (SELECT FROM pg_index WHERE indexrelid = to_regclass('claimlock_effects_pending') AND indisvalid) THEN
  RAISE WARNING USING MESSAGE = 'claimlock_pending reads the whole table, which is too large to index during the upgrade. '
    || 'Run outside a transaction: DROP INDEX CONCURRENTLY IF EXISTS claimlock_effects_pending; '
    || 'CREATE INDEX CONCURRENTLY claimlock_effects_pending ON claimlock_effects (at) WHERE index_as = ''pending'';';
END IF;

-- Calls that may have been sent and have no result, including those still running.
-- The subquery makes the view read-only. A write through it would have the owner's privileges, and bypass row security.
CREATE OR REPLACE VIEW claimlock_pending AS
  SELECT id, scope, key, name, tries, at, clock_timestamp() - at AS age
  FROM (SELECT id, scope, key, name, tries, at FROM claimlock_effects
    WHERE index_as = 'pending' AND tries > 0 AND result IS NULL AND NOT unsent) AS pending;

-- Resumable functions that have begun and have no result, including those still running. The join makes it read-only.
CREATE OR REPLACE VIEW claimlock_unfinished AS
  SELECT id, name, step->>'scope' AS scope, step->>'key' AS key, done, pending, tries, due_at, clock_timestamp() - created_at AS age
  FROM claimlock_resumables AS f, LATERAL (
    SELECT coalesce(json_object_agg(name, result::json ORDER BY created_at) FILTER (WHERE result IS NOT NULL), '{}') AS done,
      min(id) FILTER (WHERE result IS NULL) AS pending
    FROM claimlock_effects WHERE claim = f.claim AND name = ANY (f.steps) AND NOT unsent HAVING count(*) > 0
  ) AS begun;

-- Counts, and the oldest ages in seconds. The server's role needs only this view, so it can read no key, input or result.
-- It does not use the views above, because migrations that drop them would then fail.
CREATE OR REPLACE VIEW claimlock_backlog AS
  SELECT * FROM (
    SELECT count(*) AS calls, greatest(extract(epoch FROM clock_timestamp() - min(at)), 0)::bigint AS call_age
    FROM claimlock_effects WHERE index_as = 'pending' AND tries > 0 AND result IS NULL AND NOT unsent
  ) AS pending, (
    SELECT count(*) AS functions, greatest(extract(epoch FROM clock_timestamp() - min(created_at)), 0)::bigint AS function_age
    FROM claimlock_resumables AS f,
      LATERAL (SELECT FROM claimlock_effects WHERE claim = f.claim AND name = ANY (f.steps) AND NOT unsent LIMIT 1) AS begun
  ) AS unfinished;

-- Supabase grants every new object to the roles of its public HTTP API. An existing installation may rely on such a grant.
DECLARE
  relations text := 'claimlock_effects, claimlock_fences, claimlock_pending';
  roles text := (SELECT string_agg(rolname, ', ' ORDER BY rolname) FROM pg_roles WHERE rolname IN ('anon', 'authenticated'));
BEGIN
  IF adds_resumables AND roles IS NOT NULL THEN
    EXECUTE 'REVOKE ALL ON claimlock_resumables, claimlock_unfinished FROM ' || roles;
  END IF;
  IF adds_audit AND roles IS NOT NULL THEN
    EXECUTE 'REVOKE ALL ON claimlock_audit, claimlock_backlog FROM ' || roles;
  END IF;
  IF is_new AND roles IS NOT NULL THEN
    EXECUTE 'REVOKE ALL ON ' || relations || ' FROM ' || roles;
    EXECUTE (
      SELECT 'REVOKE ALL ON FUNCTION ' || string_agg(oid::regprocedure::text, ', ') || ' FROM ' || roles FROM pg_proc
      WHERE starts_with(proname, 'claimlock_') AND pronamespace = (SELECT oid FROM pg_namespace WHERE nspname = current_schema)
        AND pg_has_role(proowner, 'USAGE')
    );
  ELSIF EXISTS (
    SELECT FROM pg_class, aclexplode(relacl)
    WHERE oid = ANY (string_to_array(relations, ', ')::regclass[]) AND grantee IN (to_regrole('anon'), to_regrole('authenticated'))
  ) THEN
    RAISE WARNING USING MESSAGE = 'the roles of a public HTTP API may be able to read keys and delete steps. '
      || 'Unless your application connects as one of them, run: REVOKE ALL ON ' || relations || ' FROM ' || roles || ';';
  END IF;
END;
END
$schema$;
