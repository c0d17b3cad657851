-- The default deadline of a task that bypasses the queues.
ALTER TABLE tasks ADD COLUMN direct_deadline_at bigint;
CREATE INDEX tasks_by_direct_deadline ON tasks (direct_deadline_at) WHERE direct_deadline_at IS NOT NULL AND queue IS NULL AND ended_at IS NULL;
