-- These said which rows the preceding rewrites still had to handle.
DROP INDEX keyed_requests_unindexed;
ALTER TABLE keyed_requests DROP COLUMN is_indexed;
DROP INDEX team_entries_unindexed;
ALTER TABLE team_entries DROP COLUMN is_indexed;
DELETE FROM meta WHERE key = 'unheld_references';
