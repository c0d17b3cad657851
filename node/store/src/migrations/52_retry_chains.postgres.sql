-- Links each retry to the task before it in its chain. A fork began beside another retry that was still open.
-- `last_event` is set if the task's events have moved to the retry: it is the number of the last one at that time.
CREATE TABLE retry_links (
    retry uuid NOT NULL PRIMARY KEY,
    task uuid NOT NULL,
    is_fork boolean NOT NULL,
    last_event bigint
);
CREATE INDEX retry_links_by_task ON retry_links (task);
-- Creating the trigger blocks writes, so the rows are copied first, and only the latest ones afterwards.
INSERT INTO retry_links (retry, task, is_fork) SELECT retry, task, false FROM retried_tasks WHERE retry IS NOT NULL
    ON CONFLICT DO NOTHING;

-- An older node records a retry only in `retried_tasks`.
CREATE FUNCTION muster_link_retry() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    INSERT INTO retry_links (retry, task, is_fork) VALUES (NEW.retry, NEW.task, false) ON CONFLICT DO NOTHING;
    RETURN NULL;
END $$;
CREATE TRIGGER link_retries AFTER INSERT OR UPDATE ON retried_tasks FOR EACH ROW WHEN (NEW.retry IS NOT NULL)
    EXECUTE FUNCTION muster_link_retry();
INSERT INTO retry_links (retry, task, is_fork) SELECT retry, task, false FROM retried_tasks WHERE retry IS NOT NULL
    AND NOT EXISTS (SELECT FROM retry_links l WHERE l.retry = retried_tasks.retry) ON CONFLICT DO NOTHING;

-- The retry from which on the event is not delivered, because that retry repeats the work that it reports on.
ALTER TABLE task_events ADD COLUMN withheld_from uuid;

-- The wait lanes of an allowance take turns by their position. Lanes with the same party share their turns.
ALTER TABLE wait_lanes ADD COLUMN party uuid;
ALTER TABLE wait_lanes ADD COLUMN position bigint NOT NULL DEFAULT 0;
CREATE INDEX wait_lanes_by_position ON wait_lanes (allowance, position, served_at);
CREATE INDEX wait_lanes_by_party ON wait_lanes (allowance, party, position) WHERE party IS NOT NULL;
