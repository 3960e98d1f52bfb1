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
