-- Links each retry to the task before it in its chain. A fork began beside another retry that was still open.
-- `last_event` is set if the task's events have moved to the retry: it is the number of the last one at that time.
CREATE TABLE retry_links (
    retry BLOB NOT NULL PRIMARY KEY,
    task BLOB NOT NULL,
    is_fork INTEGER NOT NULL,
    last_event INTEGER
);
CREATE INDEX retry_links_by_task ON retry_links (task);
INSERT INTO retry_links (retry, task, is_fork) SELECT retry, task, false FROM retried_tasks WHERE retry IS NOT NULL
    ON CONFLICT DO NOTHING;

-- The retry from which on the event is not delivered, because that retry repeats the work that it reports on.
ALTER TABLE task_events ADD COLUMN withheld_from BLOB;

-- The wait lanes of an allowance take turns by their position. Lanes with the same party share their turns.
ALTER TABLE wait_lanes ADD COLUMN party BLOB;
ALTER TABLE wait_lanes ADD COLUMN position INTEGER NOT NULL DEFAULT 0;
CREATE INDEX wait_lanes_by_position ON wait_lanes (allowance, position, served_at);
CREATE INDEX wait_lanes_by_party ON wait_lanes (allowance, party, position) WHERE party IS NOT NULL;
