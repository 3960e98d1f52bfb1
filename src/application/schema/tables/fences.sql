-- The highest fencing token that each resource has accepted.
CREATE TABLE claimlock_fences (tenant text, resource text, token bigint NOT NULL, PRIMARY KEY (tenant, resource));
