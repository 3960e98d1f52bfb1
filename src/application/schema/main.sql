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

-- include common.sql

-- include triggers.sql

is_new := to_regclass('claimlock_effects') IS NULL;
IF is_new THEN
  -- include tables/effects.sql
END IF;

IF to_regclass('claimlock_fences') IS NULL THEN
  -- include tables/fences.sql
END IF;

adds_resumables := to_regclass('claimlock_resumables') IS NULL;
IF adds_resumables THEN
  -- include tables/resumables.sql
END IF;

adds_audit := to_regclass('claimlock_audit') IS NULL;
IF adds_audit THEN
  -- include tables/audit.sql
END IF;

-- include steps.sql

-- include once.sql

-- include call_once.sql

-- include resumable_steps.sql

-- include resumables.sql

-- include fence.sql

-- include operators.sql

-- The upgrade follows the functions, so that it blocks steps for as short a time as possible.
IF NOT EXISTS (SELECT FROM pg_attribute WHERE attrelid = 'claimlock_effects'::regclass AND attname = 'index_as') THEN
  -- include upgrade_to_2.sql
END IF;

IF adds_resumables AND NOT is_new THEN
  ALTER TABLE claimlock_effects ADD COLUMN IF NOT EXISTS resumable text COLLATE "C",
    ADD COLUMN IF NOT EXISTS presumed_unsent boolean NOT NULL DEFAULT false;
END IF;

IF NOT EXISTS (SELECT FROM pg_index WHERE indexrelid = to_regclass('claimlock_effects_pending') AND indisvalid) THEN
  RAISE WARNING USING MESSAGE = 'claimlock_pending reads the whole table, which is too large to index during the upgrade. '
    || 'Run outside a transaction: DROP INDEX CONCURRENTLY IF EXISTS claimlock_effects_pending; '
    || 'CREATE INDEX CONCURRENTLY claimlock_effects_pending ON claimlock_effects (at) WHERE index_as = ''pending'';';
END IF;

-- include views.sql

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
