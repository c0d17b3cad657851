-- muster-protocol, tasks::events::event::StoredEvent. `key` is a hash.
-- A row without a body only drops repeats: the task that this one retries has taken its event.
CREATE TABLE task_events (
    task uuid NOT NULL,
    number bigint NOT NULL,
    name text NOT NULL,
    key uuid,
    at bigint NOT NULL,
    headers bytea,
    body bytea,
    PRIMARY KEY (task, number)
);
CREATE INDEX task_events_by_name ON task_events (task, name, number);
CREATE UNIQUE INDEX task_events_by_key ON task_events (task, key) WHERE key IS NOT NULL;

-- `id` is a hash of the secret. The secret is kept too, since every attempt gets the same URL.
CREATE TABLE callbacks (
    id uuid NOT NULL PRIMARY KEY,
    task uuid NOT NULL,
    name text NOT NULL,
    secret text NOT NULL
);
CREATE UNIQUE INDEX callbacks_by_task ON callbacks (task, name);

-- The number of the event that a record has taken.
ALTER TABLE steps ADD COLUMN event bigint;
CREATE INDEX steps_by_event ON steps (task, event) WHERE event IS NOT NULL;

-- The retry that gets the task's events.
ALTER TABLE retried_tasks ADD COLUMN retry uuid;
