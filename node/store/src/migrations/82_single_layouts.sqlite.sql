-- Removes what existed only so that older releases could run on a newer store.

-- A counter's state is now only in `allowance_versions`. Claims that are NULL are counted at the next read.
INSERT INTO allowance_versions (id, version, owner, claims, state)
SELECT id, 0, owner, NULL, state FROM allowances a WHERE NOT EXISTS (SELECT 1 FROM allowance_versions v WHERE v.id = a.id);
ALTER TABLE allowances DROP COLUMN state;

-- `retry_links` has every retry that this column names.
ALTER TABLE retried_tasks DROP COLUMN retry;

DROP TRIGGER agents_forget_prices;
