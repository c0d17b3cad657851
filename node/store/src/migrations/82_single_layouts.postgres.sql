-- Removes what existed only so that nodes of older releases could run beside newer ones.

-- A counter's state is now only in `allowance_versions`. Claims that are NULL are counted at the next read.
INSERT INTO allowance_versions (id, version, owner, claims, state)
SELECT id, 0, owner, NULL, state FROM allowances a WHERE NOT EXISTS (SELECT FROM allowance_versions v WHERE v.id = a.id);
ALTER TABLE allowances DROP COLUMN state;

-- `retry_links` has every retry that this column names.
DROP TRIGGER link_retries ON retried_tasks;
DROP FUNCTION muster_link_retry();
ALTER TABLE retried_tasks DROP COLUMN retry;

DROP TRIGGER agents_forget_prices ON agents;
DROP FUNCTION agents_forget_prices();

ALTER TABLE clocks DROP COLUMN format;

-- The newest version of the store that each node knows. It has no default, so that a node from before this column cannot
-- register. Later migrations reject older nodes by its value.
DELETE FROM cluster_members;
ALTER TABLE cluster_members ADD COLUMN format bigint NOT NULL;
