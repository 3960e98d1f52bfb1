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
