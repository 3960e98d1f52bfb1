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
  running_ids text[];
  has_new_run boolean;
  has_lone_run boolean;
  slow_runs int;
  latest_takeover timestamptz;
  function_name text;
  queue refcursor;
  queues refcursor[];           -- for each name, its due functions, oldest first
  heads claimlock_resumables[]; -- the row that each queue is at, whose columns are NULL at the end
  oldest int;                   -- the subscript of f in both arrays
  f claimlock_resumables;
  lock_waits timestamptz[];
  delay_ms float8;
  wait_ms float8;
  is_alone boolean;
  taken_over_at timestamptz;
  hidden text;
  warning text;
  reply text;
BEGIN
  SELECT coalesce(array_agg(t.id), '{}'), bool_or(t.new_until > now()), bool_or(t.new_until > now() AND t.is_alone),
    count(*) FILTER (WHERE t.new_until <= now()), max(t.new_until) FILTER (WHERE t.is_alone)
  INTO running_ids, has_new_run, has_lone_run, slow_runs, latest_takeover
  FROM jsonb_array_elements_text(running::jsonb) AS ticket,
    jsonb_to_record(ticket::jsonb) AS t (id text, is_alone boolean, new_until timestamptz);
  -- Merging a cursor for each name reads a row once, and locks it only when it is reached. One query for all names would sort
  -- every due function, and a query for each row would read those that are held back again.
  FOR function_name IN SELECT DISTINCT jsonb_array_elements_text(function_names::jsonb) WHERE has_lone_run IS NOT TRUE LOOP
    queue := NULL;
    OPEN queue FOR SELECT * FROM claimlock_resumables WHERE name = function_name AND due_at < now() AND id <> ALL (running_ids)
      ORDER BY due_at FOR UPDATE SKIP LOCKED;
    FETCH queue INTO f;
    queues := queues || queue;
    heads := heads || f;
  END LOOP;
  WHILE reply IS NULL LOOP
    IF oldest IS NOT NULL THEN
      queue := queues[oldest];
      FETCH queue INTO f;
      heads[oldest] := f;
    END IF;
    SELECT n INTO oldest FROM generate_subscripts(heads, 1) AS n WHERE heads[n].id IS NOT NULL ORDER BY heads[n].due_at LIMIT 1;
    EXIT WHEN NOT FOUND;
    f := heads[oldest];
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
        CONTINUE WHEN (taken_over_at IS NOT NULL OR slow_runs >= 7)
          AND latest_takeover > claimlock_after(-least(greatest(delay_ms, 1000) * 4 ^ least(slow_runs, 7), 1e12));
        -- Reading pg_locks briefly blocks the lock manager, so a poll does it at most once.
        IF taken_over_at IS NOT NULL AND lock_waits IS NULL THEN
          BEGIN
            -- These columns show every role's sessions. PostgreSQL 13 lacks waitstart, and so this rule.
            lock_waits := array(
              SELECT (to_json(l)->>'waitstart')::timestamptz FROM pg_locks AS l JOIN pg_stat_activity USING (pid)
              WHERE NOT granted AND datname = current_database()
            );
          EXCEPTION WHEN insufficient_privilege THEN
            lock_waits := '{}'; -- An administrator has revoked access to these views.
          END;
        END IF;
        CONTINUE WHEN EXISTS (SELECT FROM unnest(lock_waits) AS wait_start WHERE wait_start BETWEEN taken_over_at AND f.due_at);
      END IF;
      EXIT WHEN is_alone AND has_new_run;
      -- The jitter separates slow functions that have died together.
      wait_ms := least(delay_ms * 2 ^ least(f.tries + 1, 60) * CASE WHEN is_alone THEN 1 + random() / 4 ELSE 1 END, 1e12);
      UPDATE claimlock_resumables SET tries = tries + 1, due_at = least(give_up_at, claimlock_after(wait_ms)),
        step = CASE WHEN running IS NULL THEN step
          ELSE step || jsonb_strip_nulls(jsonb_build_object('is_unreported', true, 'taken_over_at', CASE WHEN is_alone THEN now() END)) END
      WHERE id = f.id;
      -- A resumer may replay steps after the claim's retention, so it gets no warning about that.
      reply := json_build_object('action', 'run', 'input', f.input, 'warning', warning,
        'step', f.step - '{retention_ms,is_unreported,taken_over_at,last_error}'::text[]
          || jsonb_build_object('attempt', gen_random_uuid(), 'is_resumed', true),
        'ticket', json_build_object('id', f.id, 'tries', f.tries + 1, 'is_alone', is_alone,
          'new_until', claimlock_after(least(greatest(delay_ms, 1000), 10000)))::text);
    END IF;
  END LOOP;
  FOREACH queue IN ARRAY coalesce(queues, '{}') LOOP
    CLOSE queue;
  END LOOP;
  RETURN coalesce(reply, json_strip_nulls(json_build_object('action', 'none', 'warning', warning))::text);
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
