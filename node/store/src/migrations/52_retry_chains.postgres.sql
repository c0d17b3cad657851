-- Set if the task's events have moved to its retry: the number of the last one at that time.
ALTER TABLE retried_tasks ADD COLUMN last_event bigint;
CREATE INDEX retried_tasks_by_retry ON retried_tasks (retry) WHERE retry IS NOT NULL;

-- The wait lanes of an allowance take turns by their position. Lanes with the same party share their turns.
ALTER TABLE wait_lanes ADD COLUMN party uuid;
ALTER TABLE wait_lanes ADD COLUMN position bigint NOT NULL DEFAULT 0;
CREATE INDEX wait_lanes_by_position ON wait_lanes (allowance, position, served_at);
CREATE INDEX wait_lanes_by_party ON wait_lanes (allowance, party, position) WHERE party IS NOT NULL;
