-- A withdrawn agreement counts as used, so that a withdrawal and a new task compete for one row.
ALTER TABLE used_agreements ADD COLUMN withdrawn_at bigint;
