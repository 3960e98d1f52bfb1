-- What all other functions share.
--
-- A function that turns off enable_seqscan also turns off jit. Otherwise an unavoidable scan, as in a row security policy,
-- would seem so expensive that every statement was compiled.

CREATE OR REPLACE FUNCTION claimlock_schema_version() RETURNS int LANGUAGE sql IMMUTABLE AS 'SELECT 5';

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
  -- A day is the default of some hosted databases, and would let a stalled worker block its successors for that long.
  IF timeout = '0' OR timeout::interval >= '1 day' OR a->>'idle_timeout_ms' IS NOT NULL THEN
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
