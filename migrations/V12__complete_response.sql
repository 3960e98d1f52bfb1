-- compatible
-- optional
-- claimlock.complete, with a text body and a response retention. This locks no existing table.

--   body                 stored as UTF-8
--   binary_body          instead of body
--   response_retention   how long the response is kept; by default, as long as the key
CREATE FUNCTION claimlock.complete_response(
  tenant text, scope text, key text, token text, status int DEFAULT 0, headers json DEFAULT '{}', body text DEFAULT NULL,
  response_retention interval DEFAULT NULL, binary_body bytea DEFAULT NULL
) RETURNS void
LANGUAGE plpgsql VOLATILE SECURITY DEFINER
SET search_path = pg_catalog, pg_temp SET enable_seqscan = off
AS $$
#variable_conflict use_variable
BEGIN
  IF body IS NOT NULL AND binary_body IS NOT NULL THEN
    RAISE EXCEPTION 'pass either body or binary_body, not both' USING ERRCODE = 'invalid_parameter_value';
  END IF;
  IF response_retention < interval '1 ms' THEN
    RAISE EXCEPTION 'response_retention must be at least 1 ms' USING ERRCODE = 'invalid_parameter_value';
  END IF;
  PERFORM claimlock.complete(tenant, scope, key, token, status, headers, coalesce(binary_body, convert_to(body, 'UTF8')));
  -- This can only shorten the retention, so the key's and the tenant's limits still apply.
  UPDATE claimlock.claims c SET
    response_until = c.ended + response_retention,
    sweep_at = claimlock.sweep_at(c.sweep_at, c.ended + response_retention, c.retention_ms)
  WHERE c.tenant = tenant AND c.scope = scope AND c.key = key AND c.ended + response_retention < c.response_until;
END
$$;

-- Existing grants are enough. The servers' roles get it too, because the doctor of earlier versions expects that.
DO $$
DECLARE
  v_role text;
BEGIN
  REVOKE ALL ON FUNCTION claimlock.complete_response FROM PUBLIC;
  FOR v_role IN
    SELECT CASE WHEN a.grantee = 0 THEN 'PUBLIC' ELSE a.grantee::regrole::text END
    FROM pg_proc p, aclexplode(coalesce(p.proacl, acldefault('f', p.proowner))) a
    WHERE p.oid IN ('claimlock.complete'::regproc, 'claimlock.complete_claim'::regproc)
  LOOP
    EXECUTE format('GRANT EXECUTE ON FUNCTION claimlock.complete_response TO %s', v_role);
  END LOOP;
  IF to_regrole('claimlock_application') IS NULL THEN
    RAISE NOTICE 'if you create the role claimlock_application, also run: '
      'GRANT EXECUTE ON FUNCTION claimlock.complete_response TO claimlock_application;';
  END IF;
END
$$;
