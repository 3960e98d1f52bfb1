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
