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
