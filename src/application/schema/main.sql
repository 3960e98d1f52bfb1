-- Claimlock's application schema, version 5, for steps, resumable functions and fence. Requires PostgreSQL 13 or newer.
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
  IF old_version > 5 THEN
    RETURN;
  END IF;
END IF;

-- include save_settings.sql

-- include common.sql

-- include triggers.sql

is_new := to_regclass('claimlock_effects') IS NULL;
IF is_new THEN
  -- include tables/effects.sql
END IF;

IF to_regclass('claimlock_fences') IS NULL THEN
  -- include tables/fences.sql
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
  -- include tables/resumables.sql
END IF;

adds_audit := to_regclass(prefix || 'claimlock_audit') IS NULL;
IF adds_audit THEN
  -- include tables/audit.sql
END IF;

-- include steps.sql

-- include once.sql

-- include call_once.sql

-- include resumable_steps.sql

-- include resumables.sql

-- include schedule.sql

-- include fence.sql

-- include operators.sql

-- The upgrade follows the functions, so that it blocks steps for as short a time as possible.
IF NOT EXISTS (SELECT FROM pg_attribute WHERE attrelid = 'claimlock_effects'::regclass AND attname = 'pending_since') THEN
  -- include upgrade.sql
END IF;

pending_index := (SELECT relnamespace::regnamespace::text FROM pg_class WHERE oid = 'claimlock_effects'::regclass)
  || '.claimlock_effects_pending';
IF NOT EXISTS (SELECT FROM pg_index WHERE indexrelid = to_regclass(pending_index) AND indisvalid) THEN
  RAISE WARNING USING MESSAGE = 'claimlock_pending reads the whole table, which is too large to index during the upgrade. '
    || 'Run outside a transaction: DROP INDEX CONCURRENTLY IF EXISTS ' || pending_index || '; '
    || 'CREATE INDEX CONCURRENTLY claimlock_effects_pending ON claimlock_effects (at) WHERE index_as = ''pending'';';
END IF;

-- include views.sql

-- include restore_settings.sql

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
