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
