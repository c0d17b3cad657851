-- From this time on, no new task can use the agreement.
ALTER TABLE agreements ADD COLUMN expires_at INTEGER;
