-- Claimlock's application schema, version 4, for steps, resumable functions and fence. Requires PostgreSQL 13 or newer.
-- It is one statement, is safe to apply again, upgrades an older version in use, and never replaces a newer one.
DO $schema$
DECLARE
  old_version int;
  is_new boolean;
  prefix text := '';
  stale_function text;
  adds_resumables boolean;
  adds_audit boolean;
  pending_index text;
BEGIN
PERFORM pg_advisory_xact_lock(hashtext('claimlock_schema'));
IF to_regproc('claimlock_schema_version') IS NOT NULL THEN
  old_version := claimlock_schema_version();
  IF old_version > 4 THEN
    RETURN;
  END IF;
END IF;

-- CREATE OR REPLACE keeps an object's owner and grants, but discards what ALTER VIEW and ALTER FUNCTION have set.
-- This saves those settings until the end of the transaction, for restore_settings.sql.
DO $save$
DECLARE
  own_schema oid := to_regnamespace(quote_ident(current_schema));
BEGIN
  PERFORM set_config('claimlock.saved', jsonb_build_object(
    'views', (
      SELECT jsonb_object_agg(relname, array_to_string(reloptions, ', ')) FROM pg_class
      WHERE relnamespace = own_schema AND relname IN ('claimlock_pending', 'claimlock_unfinished', 'claimlock_backlog')
    ),
    'functions', (
      SELECT jsonb_object_agg(oid, jsonb_build_object('settings', coalesce(proconfig, '{}'), 'is_definer', prosecdef)) FROM pg_proc
      WHERE pronamespace = own_schema AND starts_with(proname, 'claimlock_')
    )
  )::text, true);
END $save$;

-- What all other functions share.
--
-- A function that turns off enable_seqscan also turns off jit. Otherwise an unavoidable scan, as in a row security policy,
-- would seem so expensive that every statement was compiled.

CREATE OR REPLACE FUNCTION claimlock_schema_version() RETURNS int LANGUAGE sql IMMUTABLE AS 'SELECT 4';

CREATE OR REPLACE FUNCTION claimlock_raise(code text, message text) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
  RAISE USING ERRCODE = code, MESSAGE = message;
END $$;

-- Parses a client's argument. Ends the transaction if the client stalls in it, unless the application has set its own limit.
--
-- The argument is a JSON object, so that a member can be added without changing a signature. The functions name the text
-- "step", and the parsed object "s". Its members are:
--   version              the lowest schema version that the statement needs
--   claim, request       the claim's identity, and the digest of its request
--   scope, key, issuer   the claim's scope and key, and the user's identity provider, if known
--   id, name             the step's reference and name
--   attempt              random text, the same for all steps under one grant, or in one resumed run
--   lease_ms             the claim's lease
--   retention_ms         the claim's retention; absent in a resumed run
--   idle_timeout_ms      optional: how long the transaction may be idle
-- For call_once:
--   invocation           random text, new each time that the application calls it; absent from clients of 0.4.0
--   rerun_after_ms       optional: the age from which a try that the provider does not know may be repeated
--   resend_within_ms     optional: how long the provider is certain to deduplicate the reference; needs version 3
-- For a resumable function, whose "name" is 'resumable:NAME', and for its steps:
--   function             NAME
--   delay_ms             the wait before a resumer's first try
--   give_up_ms           the time after which resumers stop
--   done                 the names of the steps that have returned in this run, in order
--   is_resumed           true in a resumer's run
--   resumable            only for a step: the function's "id"
--   traceparent          optional: the W3C trace context of the run that stored the input
--   error_type           only for claimlock_fail: the type of the run's error, and never its message
--   failed_step          only for claimlock_fail, if that was a step's error: the step's name
CREATE OR REPLACE FUNCTION claimlock_enter(arguments text) RETURNS jsonb LANGUAGE plpgsql AS $$
DECLARE
  a jsonb := arguments::jsonb;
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

CREATE OR REPLACE FUNCTION claimlock_checked(result text) RETURNS text LANGUAGE plpgsql AS $$
BEGIN
  IF octet_length(result) > 65536 THEN
    PERFORM claimlock_raise('CL011', 'the result has ' || octet_length(result) || ' bytes, and the limit is 65536; return an ID');
  END IF;
  RETURN result::json::text;
END $$;

CREATE OR REPLACE FUNCTION claimlock_after(ms float8) RETURNS timestamptz LANGUAGE sql
AS $$ SELECT clock_timestamp() + ms * interval '1 ms' $$;

-- The trigger functions of claimlock_effects.

-- Runs at commit, so that a step's writes cannot commit without its result.
CREATE OR REPLACE FUNCTION claimlock_require_result() RETURNS trigger LANGUAGE plpgsql SET enable_seqscan = off SET jit = off AS $$
BEGIN
  PERFORM FROM claimlock_effects WHERE claim = new.claim AND id = new.id AND result IS NOT NULL;
  IF NOT FOUND THEN
    PERFORM claimlock_raise('CL011', 'step "' || new.name || '" cannot commit without its result: pass once an open transaction, '
      || 'not a pool or an autocommit connection, and commit only after once has succeeded');
  END IF;
  RETURN NULL;
END $$;

-- An index on "result IS NULL" would cost once its heap-only update, so pending calls are indexed by a column of their own.
CREATE OR REPLACE FUNCTION claimlock_index_pending() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
  new.index_as := CASE WHEN new.tries > 0 AND new.result IS NULL AND NOT new.unsent THEN 'pending' END;
  RETURN new;
END $$;

is_new := to_regclass('claimlock_effects') IS NULL;
IF is_new THEN
-- One row for each step: a named use of once or call_once under a claim. A step is in one of these states:
--   running     tries = 0, no result               once, visible only inside its transaction
--   committed   tries = 0, with a result           once, or the result of a resumable function
--   pending     tries > 0, no result, not unsent   call_once: a try may have been sent
--   unsent      tries > 0, no result, unsent       call_once: no try has had an effect, so another may start
--   recorded    tries > 0, with a result           call_once
-- So "NOT unsent" selects the steps that have happened or may have.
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
  unsent boolean NOT NULL DEFAULT FALSE, -- neither it nor an earlier try had an effect
  started_by text,                 -- the invocation of call_once, or else the attempt, that started that try
  used_by text NOT NULL,           -- the latest attempt to use the step
  created_at timestamptz NOT NULL DEFAULT clock_timestamp(),
  at timestamptz NOT NULL DEFAULT clock_timestamp(), -- when a pending call's latest try started; otherwise the latest write or replay
  withdrawn text[],                -- the latest 100 invocations whose intents are refused
  -- 'pending' for every pending call. It is not a boolean, which the planner would take to match half of the rows.
  index_as text,
  -- The ID of the function that owns the step. The sweep reads it, because its roles may lack access to claimlock_resumables.
  resumable text COLLATE "C",
  -- An operator has ruled out a try, or a later try has replaced it, although its worker never confirmed that it was unsent.
  presumed_unsent boolean NOT NULL DEFAULT FALSE,
  -- The latest try started while an earlier one was pending, so its worker cannot make the call unsent.
  -- NULL for a first try, and for a later one that an older schema started, which is then assumed to be a resend.
  is_resend boolean,
  -- The end of the resend window, until which the provider deduplicates every try. NULL if a try had no resend_within.
  resend_until timestamptz,
  resend_from timestamptz,         -- the start of that window, if it is not created_at
  traceparent text,                -- for the result of a function, if its request was traced
  -- A call's age counts from its first try since it was last unsent. That is "at", unless the latest try is a resend. It is then this
  -- column, which is NULL if the call was never unsent, or if an older schema resent it: resend_from or else created_at then applies.
  pending_since timestamptz,
  PRIMARY KEY (claim, id)
);

-- No index depends on the result, so that storing it is a heap-only update.
CREATE INDEX claimlock_effects_at ON claimlock_effects (at);
CREATE INDEX claimlock_effects_calls ON claimlock_effects (id) WHERE tries > 0;
CREATE INDEX claimlock_effects_pending ON claimlock_effects (at) WHERE index_as = 'pending';

CREATE CONSTRAINT TRIGGER claimlock_require_result AFTER INSERT ON claimlock_effects DEFERRABLE INITIALLY DEFERRED
FOR EACH ROW WHEN (new.tries = 0 AND new.result IS NULL) EXECUTE FUNCTION claimlock_require_result();

CREATE TRIGGER claimlock_index_pending BEFORE INSERT OR UPDATE ON claimlock_effects
FOR EACH ROW WHEN ((new.tries > 0 AND new.result IS NULL AND NOT new.unsent) <> (new.index_as IS NOT NULL))
EXECUTE FUNCTION claimlock_index_pending();
ALTER TABLE claimlock_effects ENABLE ALWAYS TRIGGER claimlock_index_pending;
END IF;

IF to_regclass('claimlock_fences') IS NULL THEN
-- The highest fencing token that each resource has accepted.
CREATE TABLE claimlock_fences (tenant text, resource text, token bigint NOT NULL, PRIMARY KEY (tenant, resource));
END IF;

-- Without this column, claimlock_effects has never been used with the tables of version 2. Any that are later on the search_path
-- then belong to another installation, such as one in "public" behind a tenant's schema.
IF NOT EXISTS (SELECT FROM pg_attribute WHERE attrelid = 'claimlock_effects'::regclass AND attname = 'resumable') THEN
  prefix := quote_ident(current_schema) || '.';
END IF;

adds_resumables := to_regclass(prefix || 'claimlock_resumables') IS NULL;
IF adds_resumables THEN
  -- The script of version 2 took the other installation's table for its own, and created functions for its row type.
  FOR stale_function IN
    SELECT oid::regprocedure::text FROM pg_proc
    WHERE pronamespace = to_regnamespace(quote_ident(current_schema)) AND proargtypes[0] = to_regtype('claimlock_resumables')::oid
      AND proname IN ('claimlock_has_begun', 'claimlock_may_begin', 'claimlock_require_path')
  LOOP
    EXECUTE 'DROP FUNCTION ' || stale_function;
  END LOOP;
-- One row for each resumable function that has no result. Other steps never use it, so they need no privilege on it.
CREATE TABLE claimlock_resumables (
  id text COLLATE "C" PRIMARY KEY,    -- the reference of 'resumable:NAME'
  claim text COLLATE "C" NOT NULL,
  name text NOT NULL,
  -- The arguments of claimlock_open, which a resumer uses in place of a claim. The member "is_unreported" is present from the start
  -- of a background resumer's run until it reports a failure, and so is "taken_over_at" if that run is a takeover; see schedule.sql.
  -- As columns, they would make the upgrade lock two tables at once.
  step jsonb NOT NULL,
  input text NOT NULL,                -- JSON
  steps text[] NOT NULL DEFAULT '{}', -- the names of the steps that were reached
  tries int NOT NULL DEFAULT 0,       -- by resumers, except for those after which the wait was capped
  created_at timestamptz NOT NULL DEFAULT clock_timestamp(),
  due_at timestamptz,                 -- NULL once resumers have given up
  give_up_at timestamptz NOT NULL
);
CREATE INDEX claimlock_resumables_due ON claimlock_resumables (name, due_at);
END IF;

adds_audit := to_regclass(prefix || 'claimlock_audit') IS NULL;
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

-- What once and call_once share.
-- A variable of type "record" always holds a row of claimlock_effects, so that adding a column changes no signature.
-- A role from version 1 may lack EXECUTE on later functions. PostgreSQL checks that for a whole expression before it evaluates
-- any part, so a step calls such a function only inside an IF for resumable functions.

CREATE OR REPLACE FUNCTION claimlock_differs(request text, issuer text, s jsonb) RETURNS boolean LANGUAGE sql IMMUTABLE
AS $$ SELECT request <> s->>'request' OR issuer <> s->>'issuer' $$;

-- Inserts a step's row, unless it exists or any step of the claim belongs to a different request.
CREATE OR REPLACE FUNCTION claimlock_insert(s jsonb, first_try int) RETURNS boolean LANGUAGE plpgsql AS $$
BEGIN
  INSERT INTO claimlock_effects (claim, id, scope, key, name, request, issuer, tries, started_by, used_by, resumable, resend_until)
  SELECT s->>'claim', s->>'id', s->>'scope', s->>'key', s->>'name', s->>'request', s->>'issuer', first_try,
    coalesce(s->>'invocation', s->>'attempt'), s->>'attempt', s->>'resumable',
    clock_timestamp() + (s->>'resend_within_ms')::float8 * interval '1 ms'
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

-- once: a step that commits with the application's transaction.

-- once, before the callback.
-- Its functions avoid sequential scans of a small table, which under SERIALIZABLE conflict with every other step.
CREATE OR REPLACE FUNCTION claimlock_begin(step text) RETURNS text LANGUAGE plpgsql SET lock_timeout = '1s'
SET enable_seqscan = off SET jit = off AS $$
DECLARE
  s jsonb := claimlock_enter(step);
  e record;
BEGIN
  IF s->>'resumable' IS NOT NULL THEN
    IF claimlock_advance(s, 0) THEN
      RETURN '{"action": "run"}';
    END IF;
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
CREATE OR REPLACE FUNCTION claimlock_is_open(step text) RETURNS text LANGUAGE sql SET enable_seqscan = off SET jit = off AS $$
  SELECT json_build_object('is_open', count(*) > 0)::text FROM claimlock_effects
  WHERE claim = step::json->>'claim' AND id = step::json->>'id' AND started_by = step::json->>'attempt' AND result IS NULL
$$;

-- once, after the callback.
CREATE OR REPLACE FUNCTION claimlock_finish(step text, value text, value_types text) RETURNS text LANGUAGE plpgsql
SET enable_seqscan = off SET jit = off AS $$
DECLARE
  s jsonb := step::jsonb;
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

-- call_once: a step that calls another service. Its states are listed in tables/effects.sql.
-- Without enable_seqscan = off, a session that planned these functions on a small table would keep scanning all of it.

-- call_once, first statement. not_found is '0', or the try that the provider did not know.
CREATE OR REPLACE FUNCTION claimlock_intend(step text, not_found text) RETURNS text LANGUAGE plpgsql SET lock_timeout = '1s'
SET enable_seqscan = off SET jit = off AS $$
DECLARE
  s jsonb := claimlock_enter(step);
  rerun_after_ms float8 := (s->>'rerun_after_ms')::float8;
  resend_within_ms float8 := (s->>'resend_within_ms')::float8;
  window_start timestamptz;
  window_end timestamptz;
  may_rerun boolean;
  e record;
BEGIN
  IF rerun_after_ms < (s->'lease_ms')::float8 THEN
    PERFORM claimlock_raise('CL011', 'rerun_after must be at least the lease, which is ' || (s->>'lease_ms') || ' ms');
  ELSIF rerun_after_ms IS NOT NULL AND resend_within_ms IS NOT NULL THEN
    PERFORM claimlock_raise('CL011', 'rerun_after cannot be combined with resend_within: '
      || 'use resend_within alone if the provider deduplicates the reference');
  ELSIF resend_within_ms NOT BETWEEN 1 AND 365 * 86400e3 THEN
    PERFORM claimlock_raise('CL011', 'resend_within must be from 1 ms to 365 days, got ' || (s->>'resend_within_ms') || ' ms; '
      || 'use half of the time for which the provider keeps idempotency keys');
  END IF;
  -- The call could repeat if a database crash lost its intent.
  IF current_setting('synchronous_commit') = 'off' THEN
    SET LOCAL synchronous_commit = on;
  END IF;
  IF s->>'resumable' IS NOT NULL THEN
    IF claimlock_advance(s, 1) THEN
      RETURN '{"action": "run", "tries": 1}';
    END IF;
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
  -- The resend window starts with the first try that may have been sent. It can then only shrink: code with a lower value
  -- shortens it, and a try without the option, which may lack the provider's key, ends it.
  IF e.unsent AND NOT e.presumed_unsent THEN
    window_start := clock_timestamp();
    window_end := window_start + resend_within_ms * interval '1 ms';
  ELSIF e.resend_until IS NOT NULL AND resend_within_ms IS NOT NULL THEN
    window_start := coalesce(e.resend_from, e.created_at);
    window_end := least(e.resend_until, window_start + resend_within_ms * interval '1 ms');
  END IF;
  -- A resumer never sends a first step, because the customer may have paid again. Only a later one finds another step first in "done".
  may_rerun := (
    e.at < clock_timestamp() - rerun_after_ms * interval '1 ms'
    OR (clock_timestamp() < window_end AND ((s->'is_resumed')::boolean IS NOT TRUE OR s->'done'->>0 <> s->>'name'))
  ) IS TRUE;
  IF e.unsent OR (may_rerun AND e.tries = not_found::int) THEN
    IF s->>'resumable' IS NOT NULL THEN
      PERFORM claimlock_admit(s);
    END IF;
    UPDATE claimlock_effects
    SET tries = tries + 1, unsent = false, started_by = coalesce(s->>'invocation', s->>'attempt'), at = clock_timestamp(),
      presumed_unsent = presumed_unsent OR NOT unsent, is_resend = NOT unsent, resend_until = window_end,
      resend_from = CASE WHEN window_end IS NOT NULL THEN window_start END,
      pending_since = CASE WHEN unsent THEN NULL WHEN NOT is_resend THEN at ELSE pending_since END
    WHERE claim = e.claim AND id = e.id;
    RETURN json_build_object('action', 'run', 'tries', e.tries + 1);
  END IF;
  RETURN json_build_object('action', 'recover', 'tries', e.tries, 'may_rerun', may_rerun);
END $$;

-- call_once, before the call: checks that the intent is committed, and that no other try or result has replaced it.
-- Here and in claimlock_unsent, the attempt also matches, because version 1 may have written the intent.
CREATE OR REPLACE FUNCTION claimlock_confirm(step text, try text) RETURNS text LANGUAGE plpgsql SET enable_seqscan = off SET jit = off AS $$
DECLARE
  s jsonb := step::jsonb;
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

-- call_once, if the try had no effect. After an error, every client treats the call as pending.
CREATE OR REPLACE FUNCTION claimlock_unsent(step text, try text) RETURNS text LANGUAGE plpgsql SET enable_seqscan = off SET jit = off AS $$
DECLARE
  s jsonb := step::jsonb;
  is_unsent boolean;
BEGIN
  UPDATE claimlock_effects SET unsent = unsent OR NOT coalesce(is_resend, tries > 1)
  WHERE claim = s->>'claim' AND id = s->>'id' AND tries = try::int AND started_by IN (s->>'attempt', s->>'invocation')
    AND result IS NULL
  RETURNING unsent INTO is_unsent;
  IF NOT FOUND THEN
    PERFORM claimlock_raise('55P03', 'another attempt has taken over step "' || (s->>'name') || '"');
  ELSIF NOT is_unsent THEN
    PERFORM claimlock_raise('55P03', 'try ' || try || ' of step "' || (s->>'name') || '" had no effect, '
      || 'but an earlier try may have been sent');
  END IF;
  RETURN '{}';
END $$;

-- call_once, at any time after an invocation has ended without an effect. It changes no other invocation's try.
CREATE OR REPLACE FUNCTION claimlock_withdraw(step text) RETURNS text LANGUAGE plpgsql SET lock_timeout = '1s'
SET enable_seqscan = off SET jit = off AS $$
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
  SET unsent = unsent OR (started_by = invocation AND NOT coalesce(is_resend, tries > 1)) IS TRUE,
    withdrawn = invocation || (array_remove(withdrawn, invocation))[1:99]
  WHERE claim = s->>'claim' AND id = s->>'id' AND tries > 0 AND result IS NULL;
  RETURN '{}';
END $$;

-- call_once, after the call or its recovery (try '0'). Returns the first result that was recorded.
CREATE OR REPLACE FUNCTION claimlock_record(step text, try text, value text, value_types text) RETURNS text LANGUAGE plpgsql
SET enable_seqscan = off SET jit = off AS $$
DECLARE
  s jsonb := step::jsonb;
  e record;
BEGIN
  -- The usual case, in one write: the latest try is still pending.
  UPDATE claimlock_effects
  SET result = claimlock_checked(value), types = nullif(value_types, ''), at = clock_timestamp(), used_by = s->>'attempt',
    resumable = coalesce(resumable, s->>'resumable'), index_as = NULL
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
  -- A try that ends within the resend window was deduplicated.
  RETURN json_build_object('result', e.result, 'types', e.types, 'error', CASE WHEN try::int BETWEEN 1 AND e.tries - 1
    AND (clock_timestamp() < e.resend_until) IS NOT TRUE THEN
    'try ' || try || ' of call ' || e.id || ' ended after try ' || e.tries || ' had started, so the call may have happened twice'
  END, 'warning', CASE WHEN try <> '0' AND e.result <> value THEN
    'call ' || e.id || ' returned a result that differs from the one already recorded, which is kept; check it with the provider'
  END);
END $$;

-- The checks on the steps of a resumable function. A run is one execution of a function, by its caller or by a resumer.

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
  -- For each committed step, whether it is a once that only other runs have used.
  is_foreign jsonb := (
    SELECT jsonb_object_agg(name, tries = 0 AND s->>'attempt' NOT IN (started_by, used_by))
    FROM claimlock_effects WHERE claim = s->>'claim' AND result IS NOT NULL
  );
BEGIN
  FOREACH step_name IN ARRAY done LOOP
    IF is_foreign->step_name IS NULL THEN
      PERFORM claimlock_raise('CL011', 'step "' || step_name || '" is not committed: commit its transaction inside the function, '
        || 'before the next step. Do not roll it back, and do not ignore SQL errors');
    -- If another run has committed the step after this one rolled it back, this run holds a result that was never stored.
    ELSIF step_name = done[cardinality(done)] AND is_foreign->step_name = 'true' THEN
      PERFORM claimlock_raise('55P03', 'another run has taken over after step "' || step_name || '", or it was rolled back');
    END IF;
  END LOOP;
END $$;

-- Refuses code that has taken another path, in which a renamed step would happen twice.
CREATE OR REPLACE FUNCTION claimlock_require_path(f claimlock_resumables, s jsonb) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
  done text[] := claimlock_done(s);
  skipped text := (
    SELECT min(name) FROM claimlock_effects
    WHERE claim = f.claim AND name = ANY (f.steps) AND NOT unsent AND id <> s->>'id' AND name <> ALL (done)
  );
BEGIN
  IF skipped IS NOT NULL THEN
    PERFORM claimlock_raise('CL011', 'this run of "' || f.name || '" has skipped the recorded step "' || skipped || '": '
      || 'every run must use the same step names in the same order');
  END IF;
END $$;

-- Starts a step in the usual case: this attempt has finished every earlier step, and the claim has no other row.
-- That implies each check of claimlock_reach and claimlock_admit. If it returns false, they decide.
CREATE OR REPLACE FUNCTION claimlock_advance(s jsonb, first_try int) RETURNS boolean LANGUAGE plpgsql AS $$
DECLARE
  done text[];
BEGIN
  -- A step that is uncommitted elsewhere is missing from "steps", so this does not wait for it.
  -- Leaving a recent due_at unchanged keeps the update heap-only.
  UPDATE claimlock_resumables SET steps = steps || (s->>'name'),
    due_at = CASE WHEN due_at < claimlock_after((step->'delay_ms')::float8 * 0.95)
      THEN claimlock_after((step->'delay_ms')::float8) ELSE due_at END
  WHERE id = s->>'resumable' AND to_jsonb(steps) = s->'done' AND s->>'name' <> ALL (steps) AND s->'is_resumed' IS NULL
  RETURNING steps[1:cardinality(steps) - 1] INTO done;
  IF FOUND THEN
    -- A separate statement, so that it sees what the lock's previous holder committed. Unlike ANY, IN builds a hash table.
    INSERT INTO claimlock_effects (claim, id, scope, key, name, request, issuer, tries, started_by, used_by, resumable, index_as,
      resend_until)
    SELECT s->>'claim', s->>'id', s->>'scope', s->>'key', s->>'name', s->>'request', s->>'issuer', first_try,
      coalesce(s->>'invocation', s->>'attempt'), s->>'attempt', s->>'resumable', CASE WHEN first_try > 0 THEN 'pending' END,
      claimlock_after((s->>'resend_within_ms')::float8)
    WHERE array_fill(true, ARRAY[cardinality(done)]) = array(
      SELECT result IS NOT NULL AND used_by = s->>'attempt' AND resumable = s->>'resumable'
        AND name IN (SELECT unnest(done)) AND claimlock_differs(request, issuer, s) IS NOT TRUE
      FROM claimlock_effects WHERE claim = s->>'claim'
    )
    ON CONFLICT DO NOTHING;
  END IF;
  RETURN FOUND;
END $$;

-- Before any other step of a function. The row's lock orders the step with other runs and with operators.
CREATE OR REPLACE FUNCTION claimlock_reach(s jsonb) RETURNS void LANGUAGE plpgsql SET enable_seqscan = off SET jit = off AS $$
BEGIN
  PERFORM claimlock_require_committed(s);
  UPDATE claimlock_resumables SET steps = array_remove(steps, s->>'name') || (s->>'name'),
    due_at = CASE WHEN due_at IS NOT NULL THEN greatest(due_at, claimlock_after((step->'delay_ms')::float8)) END
  WHERE id = s->>'resumable';
END $$;

-- Before a step of a function starts. An error undoes the statement that would have started it.
CREATE OR REPLACE FUNCTION claimlock_admit(s jsonb) RETURNS void LANGUAGE plpgsql SET enable_seqscan = off SET jit = off AS $$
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

-- The start and end of a resumable function.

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

-- A warning if the caller cannot tell whether a function has begun, and otherwise NULL. Such a function must not be discarded.
CREATE OR REPLACE FUNCTION claimlock_hidden_steps(f claimlock_resumables) RETURNS text LANGUAGE plpgsql AS $$
BEGIN
  IF row_security_active('claimlock_effects') AND NOT f.steps <@ array(SELECT name FROM claimlock_effects WHERE claim = f.claim) THEN
    RETURN 'row security on claimlock_effects may hide the steps of function ' || f.id || ' from the role "' || current_user
      || '", so it is kept for a resumer that can see them; give claimlock_resumables a matching policy, or the resumer BYPASSRLS';
  END IF;
  RETURN NULL;
END $$;

-- Replaces a function's row with its result, which is stored like that of once.
CREATE OR REPLACE FUNCTION claimlock_store(s jsonb, value text, value_types text) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
  INSERT INTO claimlock_effects (claim, id, scope, key, name, request, issuer, result, types, tries, used_by, traceparent)
  VALUES (s->>'claim', s->>'id', s->>'scope', s->>'key', s->>'name', s->>'request', s->>'issuer',
    claimlock_checked(value), nullif(value_types, ''), 0, coalesce(s->>'attempt', 'operator'), s->>'traceparent')
  ON CONFLICT DO NOTHING;
  DELETE FROM claimlock_resumables WHERE id = s->>'id';
END $$;

-- run, before the function. Returns its result, or the first input that was stored.
CREATE OR REPLACE FUNCTION claimlock_open(step text, value text) RETURNS text LANGUAGE plpgsql SET lock_timeout = '1s'
SET enable_seqscan = off SET jit = off AS $$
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
  IF f.steps = '{}' AND claimlock_differs(f.step->>'request', f.step->>'issuer', s) IS NOT TRUE
    AND NOT EXISTS (SELECT FROM claimlock_effects WHERE claim = f.claim) THEN
    NULL; -- The usual case: a new claim.
  ELSIF claimlock_differs(f.step->>'request', f.step->>'issuer', s)
    OR EXISTS (SELECT FROM claimlock_effects WHERE claim = f.claim AND claimlock_differs(request, issuer, s)) THEN
    PERFORM claimlock_raise('CL010', 'the key was used for a different request');
  ELSIF EXISTS (SELECT FROM claimlock_effects WHERE claim = f.claim AND id = f.id) THEN
    DELETE FROM claimlock_resumables WHERE id = f.id;
    RETURN claimlock_replay(s, claimlock_existing(s, false, true));
  ELSIF f.steps <> '{}' AND NOT claimlock_has_begun(f) AND claimlock_hidden_steps(f) IS NULL THEN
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
SET lock_timeout = '1s' SET enable_seqscan = off SET jit = off AS $$
DECLARE
  s jsonb := step::jsonb;
  f claimlock_resumables;
  e record;
BEGIN
  IF pg_current_xact_id_if_assigned() IS NOT NULL THEN
    PERFORM claimlock_raise('CL011', 'the function has returned, but its transaction is not committed: commit inside the function, '
      || 'and call run outside any transaction');
  END IF;
  -- The usual case, as in claimlock_advance. An error below undoes the deletion.
  DELETE FROM claimlock_resumables WHERE id = s->>'id' AND to_jsonb(steps) = s->'done' RETURNING * INTO f;
  IF FOUND THEN
    INSERT INTO claimlock_effects (claim, id, scope, key, name, request, issuer, result, types, tries, used_by, traceparent)
    SELECT s->>'claim', s->>'id', s->>'scope', s->>'key', s->>'name', s->>'request', s->>'issuer',
      claimlock_checked(value), nullif(value_types, ''), 0, s->>'attempt', f.step->>'traceparent'
    WHERE array_fill(true, ARRAY[cardinality(f.steps)]) = array(
      SELECT result IS NOT NULL AND used_by = s->>'attempt' AND name = ANY (f.steps) FROM claimlock_effects WHERE claim = f.claim
    )
    ON CONFLICT DO NOTHING;
    IF FOUND THEN
      RETURN json_build_object('action', 'replay', 'result', value, 'types', nullif(value_types, ''), 'warning', NULL);
    END IF;
  END IF;
  PERFORM claimlock_require_committed(s);
  IF f.id IS NULL THEN
    SELECT * INTO f FROM claimlock_resumables WHERE id = s->>'id' FOR UPDATE;
  END IF;
  IF f.id IS NOT NULL THEN
    PERFORM claimlock_require_path(f, s);
    PERFORM claimlock_store(s || jsonb_build_object('traceparent', f.step->'traceparent'), value, value_types);
  END IF;
  SELECT * INTO e FROM claimlock_effects WHERE claim = s->>'claim' AND id = s->>'id';
  IF NOT FOUND THEN
    PERFORM claimlock_raise('55P03', 'the function was discarded, because it had not begun within its delay');
  END IF;
  RETURN claimlock_replay(s, e);
END $$;

-- run and resume, after the function has failed. Records the error for operators.
-- Returns a result that another run or an operator has stored, or whether the function has begun.
CREATE OR REPLACE FUNCTION claimlock_fail(step text) RETURNS text LANGUAGE plpgsql SET lock_timeout = '1s'
SET enable_seqscan = off SET jit = off AS $$
DECLARE
  s jsonb := step::jsonb;
  f claimlock_resumables;
  e record;
  hidden text;
BEGIN
  UPDATE claimlock_resumables AS r SET step = r.step || jsonb_build_object('last_error',
    jsonb_build_object('at', clock_timestamp(), 'step', s->>'failed_step', 'type', left(s->>'error_type', 200)))
  WHERE id = s->>'id' RETURNING * INTO f;
  SELECT * INTO e FROM claimlock_effects WHERE claim = s->>'claim' AND id = s->>'id';
  IF FOUND THEN
    RETURN claimlock_replay(s, e);
  ELSIF f.id IS NULL OR (s->'is_resumed')::boolean OR claimlock_has_begun(f) THEN
    RETURN '{"action": "keep"}';
  END IF;
  hidden := claimlock_hidden_steps(f);
  IF hidden IS NOT NULL THEN
    RETURN json_build_object('action', 'discard', 'warning', hidden);
  ELSIF NOT claimlock_may_begin(f) THEN
    DELETE FROM claimlock_resumables WHERE id = f.id;
  END IF;
  RETURN '{"action": "discard"}';
END $$;

-- When resumers run a function.
--
-- A background resumer gets a ticket for each run. To the client it is opaque text, and it is a JSON object with these members:
--   id, tries   the function, and the number of this try
--   is_alone    the run is a takeover: the function's previous run never reported, so it may have killed its process
--   new_until   until then the run counts as new; a run that is alone and any other run do not start beside each other while new
--
-- The previous run may instead be waiting, as for a lock. Its takeover then waits too, and a few functions could occupy every place
-- of every resumer. Only a takeover can tell the two apart, so a function's first is prompt, and these are held back:
--   1. In a resumer that is still running a takeover: a function's second or later takeover, and one that would be its eighth
--      slow run. Eight is the clients' default concurrency, which they do not send. The wait grows fourfold with each slow run,
--      but ends, so that a run that hangs for ever does not prevent all takeovers.
--   2. In every resumer: a second or later takeover, while a session is still in a lock wait that began during the previous one.
--      That also protects a resumer with a single place.

-- The next function that is due. Its try is counted first, because the input may crash the resumer.
-- Both parameters are JSON arrays of strings. "running" has the tickets of a background resumer's runs, and is NULL for resume.
-- A client abandons a poll after 10 s. Without lock_timeout, each would leave a session waiting while a table is locked.
CREATE OR REPLACE FUNCTION claimlock_take_any(function_names text, running text) RETURNS text LANGUAGE plpgsql SET lock_timeout = '4s'
SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off AS $$
DECLARE
  names text[] := array(SELECT jsonb_array_elements_text(function_names::jsonb));
  skipped_ids text[];
  has_new_run boolean;
  has_lone_run boolean;
  slow_runs int;
  latest_takeover timestamptz;
  f claimlock_resumables;
  delay_ms float8;
  wait_ms float8;
  is_alone boolean;
  taken_over_at timestamptz;
  is_held_back boolean;
  hidden text;
  warning text;
BEGIN
  SELECT coalesce(array_agg(t.id), '{}'), bool_or(t.new_until > now()), bool_or(t.new_until > now() AND t.is_alone),
    count(*) FILTER (WHERE t.new_until <= now()), max(t.new_until) FILTER (WHERE t.is_alone)
  INTO skipped_ids, has_new_run, has_lone_run, slow_runs, latest_takeover
  FROM jsonb_array_elements_text(running::jsonb) AS ticket,
    jsonb_to_record(ticket::jsonb) AS t (id text, is_alone boolean, new_until timestamptz);
  WHILE has_lone_run IS NOT TRUE LOOP
    SELECT due.* INTO f FROM unnest(names) AS function_name, LATERAL (
      SELECT * FROM claimlock_resumables WHERE name = function_name AND due_at < now() AND id <> ALL (skipped_ids)
      ORDER BY due_at LIMIT 1 FOR UPDATE SKIP LOCKED
    ) AS due ORDER BY due.due_at LIMIT 1;
    EXIT WHEN NOT FOUND;
    delay_ms := (f.step->'delay_ms')::float8;
    IF NOT claimlock_has_begun(f) THEN
      hidden := claimlock_hidden_steps(f);
      warning := coalesce(warning, hidden);
      IF hidden IS NULL AND NOT claimlock_may_begin(f) THEN
        DELETE FROM claimlock_resumables WHERE id = f.id;
      ELSE
        UPDATE claimlock_resumables SET due_at = CASE WHEN give_up_at > now() THEN greatest(now(), claimlock_after(delay_ms)) END
        WHERE id = f.id;
      END IF;
    ELSIF f.give_up_at <= now() THEN
      UPDATE claimlock_resumables SET due_at = NULL WHERE id = f.id;
    ELSE
      is_alone := running IS NOT NULL AND f.step->'is_unreported' IS NOT NULL;
      -- An operator who makes the function due has reset its tries, and overrides both rules.
      IF is_alone AND f.tries > 0 THEN
        taken_over_at := (f.step->>'taken_over_at')::timestamptz;
        is_held_back := (taken_over_at IS NOT NULL OR slow_runs >= 7)
          AND latest_takeover > claimlock_after(-least(greatest(delay_ms, 1000) * 4 ^ least(slow_runs, 7), 1e12));
        IF taken_over_at IS NOT NULL AND is_held_back IS NOT TRUE THEN
          BEGIN
            -- These columns show every role's sessions. PostgreSQL 13 lacks waitstart, and so this rule.
            is_held_back := EXISTS (
              SELECT FROM pg_locks AS l JOIN pg_stat_activity USING (pid) WHERE NOT granted AND datname = current_database()
                AND (to_json(l)->>'waitstart')::timestamptz BETWEEN taken_over_at AND f.due_at
            );
          EXCEPTION WHEN insufficient_privilege THEN
            NULL; -- An administrator has revoked access to these views.
          END;
        END IF;
        IF is_held_back THEN
          skipped_ids := skipped_ids || f.id;
          CONTINUE;
        END IF;
      END IF;
      EXIT WHEN is_alone AND has_new_run;
      -- The jitter separates slow functions that have died together.
      wait_ms := least(delay_ms * 2 ^ least(f.tries + 1, 60) * CASE WHEN is_alone THEN 1 + random() / 4 ELSE 1 END, 1e12);
      UPDATE claimlock_resumables SET tries = tries + 1, due_at = least(give_up_at, claimlock_after(wait_ms)),
        step = CASE WHEN running IS NULL THEN step
          ELSE step || jsonb_strip_nulls(jsonb_build_object('is_unreported', true, 'taken_over_at', CASE WHEN is_alone THEN now() END)) END
      WHERE id = f.id;
      -- A resumer may replay steps after the claim's retention, so it gets no warning about that.
      RETURN json_build_object('action', 'run', 'input', f.input, 'warning', warning,
        'step', f.step - '{retention_ms,is_unreported,taken_over_at,last_error}'::text[]
          || jsonb_build_object('attempt', gen_random_uuid(), 'is_resumed', true),
        'ticket', json_build_object('id', f.id, 'tries', f.tries + 1, 'is_alone', is_alone,
          'new_until', claimlock_after(least(greatest(delay_ms, 1000), 10000)))::text);
    END IF;
  END LOOP;
  RETURN json_strip_nulls(json_build_object('action', 'none', 'warning', warning));
END $$;

-- resume, for one name.
CREATE OR REPLACE FUNCTION claimlock_take(function_name text) RETURNS text LANGUAGE plpgsql SET enable_seqscan = off
SET enable_bitmapscan = off AS $$
BEGIN
  -- Waits for the tables under the caller's own lock_timeout.
  PERFORM FROM claimlock_resumables, claimlock_effects LIMIT 0;
  RETURN claimlock_take_any(json_build_array(function_name)::text, NULL);
END $$;

-- A background resumer, after a run has failed. The process has survived it, so the wait can be capped.
-- A capped try is not counted, or resume would double its own wait for each. It changes nothing once a later try has started.
CREATE OR REPLACE FUNCTION claimlock_postpone(ticket text) RETURNS text LANGUAGE plpgsql SET lock_timeout = '1s'
SET enable_seqscan = off SET jit = off AS $$
DECLARE
  t jsonb := ticket::jsonb;
  latest timestamptz := clock_timestamp() + interval '10 minutes';
BEGIN
  UPDATE claimlock_resumables SET step = step - '{is_unreported,taken_over_at}'::text[],
    tries = CASE WHEN due_at > latest THEN greatest(tries - 1, 1) ELSE tries END,
    due_at = least(give_up_at, greatest(claimlock_after((step->'delay_ms')::float8), least(due_at, latest)))
  WHERE id = t->>'id' AND tries = (t->'tries')::int AND due_at IS NOT NULL;
  RETURN '{}';
END $$;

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

-- The upgrade follows the functions, so that it blocks steps for as short a time as possible.
IF NOT EXISTS (SELECT FROM pg_attribute WHERE attrelid = 'claimlock_effects'::regclass AND attname = 'pending_since') THEN
-- Adds the columns of versions 2 to 4 to claimlock_effects while it is in use. Steps wait from the last lock until the commit.
DO $upgrade$
DECLARE
  is_version_1 boolean := NOT EXISTS (SELECT FROM pg_attribute WHERE attrelid = 'claimlock_effects'::regclass AND attname = 'index_as');
  own_lock_timeout text := current_setting('lock_timeout');
  failures int := 0;
  scan_start timestamptz;
  scan_time interval;
  claims text[];
  view_name text;
BEGIN
  -- Version 1 needs a scan for pending calls, and so two locks. The first only waits for earlier writers.
  -- The scan then blocks nobody, and "at" identifies the writes that it misses.
  LOOP
    BEGIN
      -- Steps queue behind this request, so it is short. Autovacuum yields only to one that has waited for a second.
      PERFORM set_config('lock_timeout', CASE WHEN mod(failures, 20) = 19 THEN '1200ms' ELSE '300ms' END, true);
      -- The views come first, as for their readers. This locks them and changes nothing; LOCK would also lock their tables.
      FOR view_name IN
        SELECT relname FROM pg_class WHERE relnamespace = to_regnamespace(quote_ident(current_schema))
          AND relname IN ('claimlock_pending', 'claimlock_unfinished', 'claimlock_backlog')
      LOOP
        EXECUTE 'ALTER VIEW ' || view_name || ' RESET (check_option)';
      END LOOP;
      LOCK TABLE claimlock_effects IN ACCESS EXCLUSIVE MODE;
      EXIT WHEN claims IS NOT NULL OR NOT is_version_1;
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

  IF is_version_1 THEN
    ALTER TABLE claimlock_effects ADD COLUMN withdrawn text[];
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
  END IF;
  ALTER TABLE claimlock_effects ADD COLUMN IF NOT EXISTS resumable text COLLATE "C",
    ADD COLUMN IF NOT EXISTS presumed_unsent boolean NOT NULL DEFAULT false, ADD COLUMN IF NOT EXISTS is_resend boolean,
    ADD COLUMN IF NOT EXISTS resend_until timestamptz, ADD COLUMN IF NOT EXISTS resend_from timestamptz,
    ADD COLUMN IF NOT EXISTS traceparent text, ADD COLUMN pending_since timestamptz;
END $upgrade$;
END IF;

pending_index := (SELECT relnamespace::regnamespace::text FROM pg_class WHERE oid = 'claimlock_effects'::regclass)
  || '.claimlock_effects_pending';
IF NOT EXISTS (SELECT FROM pg_index WHERE indexrelid = to_regclass(pending_index) AND indisvalid) THEN
  RAISE WARNING USING MESSAGE = 'claimlock_pending reads the whole table, which is too large to index during the upgrade. '
    || 'Run outside a transaction: DROP INDEX CONCURRENTLY IF EXISTS ' || pending_index || '; '
    || 'CREATE INDEX CONCURRENTLY claimlock_effects_pending ON claimlock_effects (at) WHERE index_as = ''pending'';';
END IF;

-- The views for operators and monitoring.

-- Calls that may have been sent and have no result, including those still running.
-- "at" is the start of the latest try. "age" counts from the first that may have been sent, so that resends cannot delay an alert.
-- The WITH clause makes the view read-only. A write through it would have the owner's privileges, and bypass row security.
CREATE OR REPLACE VIEW claimlock_pending AS
WITH pending AS (
  SELECT
    id,
    scope,
    key,
    name,
    tries,
    at,
    CASE WHEN coalesce(is_resend, tries > 1) THEN coalesce(pending_since, resend_from, created_at) ELSE at END AS since
  FROM claimlock_effects
  WHERE index_as = 'pending' AND tries > 0 AND result IS NULL AND NOT unsent
)

SELECT
  id,
  scope,
  key,
  name,
  tries,
  at,
  clock_timestamp() - since AS age
FROM pending;

-- Resumable functions that have begun and have no result, including those still running. The join makes it read-only.
CREATE OR REPLACE VIEW claimlock_unfinished AS
SELECT -- noqa: structure.column_order
  f.id,
  f.name,
  f.step ->> 'scope' AS scope,
  f.step ->> 'key' AS key,
  begun.done,
  begun.pending,
  f.tries,
  f.due_at,
  clock_timestamp() - f.created_at AS age
FROM claimlock_resumables AS f,
  LATERAL (
    SELECT
      coalesce(json_object_agg(e.name, e.result::json ORDER BY e.created_at) FILTER (WHERE e.result IS NOT NULL), '{}') AS done,
      min(e.id) FILTER (WHERE e.result IS NULL) AS pending
    FROM claimlock_effects AS e
    WHERE e.claim = f.claim AND e.name = any(f.steps) AND NOT e.unsent
    HAVING count(*) > 0
  ) AS begun;

-- Counts, and the oldest ages in seconds. The server's role needs only this view, so it can read no key, input or result.
-- It does not use the views above, because migrations that drop them would then fail.
CREATE OR REPLACE VIEW claimlock_backlog AS
WITH pending AS (
  SELECT
    count(*) AS calls,
    greatest(extract(EPOCH FROM clock_timestamp() - min(
      CASE WHEN coalesce(is_resend, tries > 1) THEN coalesce(pending_since, resend_from, created_at) ELSE at END
    )), 0)::bigint AS call_age
  FROM claimlock_effects
  WHERE index_as = 'pending' AND tries > 0 AND result IS NULL AND NOT unsent
),

unfinished AS (
  SELECT
    count(*) AS functions,
    greatest(extract(EPOCH FROM clock_timestamp() - min(f.created_at)), 0)::bigint AS function_age
  FROM claimlock_resumables AS f,
    LATERAL (
      SELECT 1 FROM claimlock_effects AS e
      WHERE e.claim = f.claim AND e.name = any(f.steps) AND NOT e.unsent
      LIMIT 1 -- noqa: ambiguous.order_by_limit
    ) AS begun -- noqa: aliasing.unused
)

SELECT
  pending.calls,
  pending.call_age,
  unfinished.functions,
  unfinished.function_age
FROM pending, unfinished;

-- Restores what save_settings.sql has saved, and gives new objects the access rules of similar ones.
DO $restore$
DECLARE
  views jsonb := current_setting('claimlock.saved')::jsonb->'views';
  functions jsonb := current_setting('claimlock.saved')::jsonb->'functions';
  command text;
BEGIN
  -- Both views show keys, so security_invoker on the older one is meant for the newer one too.
  FOR command IN
    SELECT 'ALTER VIEW ' || name || ' SET (' || options || ')'
    FROM jsonb_each_text(jsonb_build_object('claimlock_unfinished', views->'claimlock_pending') || coalesce(nullif(views, 'null'), '{}'))
      AS saved (name, options)
    WHERE options IS NOT NULL
  LOOP
    EXECUTE command;
  END LOOP;

  -- search_path is a list, which is stored with its quotes.
  FOR command IN
    SELECT 'ALTER FUNCTION ' || oid::regprocedure::text || ' SET ' || name || ' TO '
      || CASE WHEN name = 'search_path' THEN replace(value, '""', '''''') ELSE quote_literal(value) END
    FROM pg_proc, jsonb_array_elements_text(functions->oid::text->'settings') AS saved (setting),
      split_part(setting, '=', 1) AS name, substr(setting, length(name) + 2) AS value
    WHERE setting <> ALL (coalesce(proconfig, '{}')) AND setting <> 'search_path='
    UNION ALL
    SELECT 'ALTER FUNCTION ' || oid::regprocedure::text || ' SECURITY DEFINER' FROM pg_proc
    WHERE functions->oid::text->'is_definer' = 'true' AND NOT prosecdef
  LOOP
    BEGIN
      EXECUTE command;
    EXCEPTION WHEN insufficient_privilege THEN
      RAISE WARNING USING MESSAGE = 'this role cannot restore a setting that the function had. Run as a superuser: ' || command || ';';
    END;
  END LOOP;

  -- In a database where new functions are private, each gets the grants of an older one that its callers already use.
  FOR command IN
    SELECT 'GRANT EXECUTE ON FUNCTION ' || added.oid::regprocedure::text || ' TO ' || coalesce(nullif(grantee, 0)::regrole::text, 'PUBLIC')
    FROM (
      VALUES ('claimlock_withdraw', 'claimlock_unsent'), ('claimlock_resolve_unsent', 'claimlock_resolve'),
        ('claimlock_advance', 'claimlock_reach'), ('claimlock_hidden_steps', 'claimlock_has_begun'),
        ('claimlock_take_any', 'claimlock_take'), ('claimlock_postpone', 'claimlock_take')
    ) AS pair (added_name, model_name), pg_proc AS added, pg_proc AS model,
      aclexplode(coalesce(model.proacl, acldefault('f', model.proowner)))
    WHERE added.proname = added_name AND model.proname = model_name AND added.pronamespace = model.pronamespace
      AND functions->added.oid::text IS NULL AND functions->model.oid::text IS NOT NULL
  LOOP
    EXECUTE command;
  END LOOP;
END $restore$;

IF old_version = 2 AND (SELECT relrowsecurity FROM pg_class WHERE oid = 'claimlock_effects'::regclass)
  AND (SELECT reloptions FROM pg_class WHERE oid = 'claimlock_pending'::regclass) IS NULL THEN
  RAISE WARNING USING MESSAGE = 'claimlock_effects has row security, but its views show the keys of all users. '
    || 'Version 2 of this script removed security_invoker from them. If you had set it, run: '
    || 'ALTER VIEW claimlock_pending SET (security_invoker); ALTER VIEW claimlock_unfinished SET (security_invoker);';
END IF;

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
