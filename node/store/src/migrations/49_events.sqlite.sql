-- muster-protocol, tasks::events::event::StoredEvent. `key` is a hash.
-- A row without a body only drops repeats: the task that this one retries has taken its event.
CREATE TABLE task_events (
    task BLOB NOT NULL,
    number INTEGER NOT NULL,
    name TEXT NOT NULL,
    key BLOB,
    at INTEGER NOT NULL,
    headers TEXT,
    body BLOB,
    PRIMARY KEY (task, number)
) STRICT;
CREATE INDEX task_events_by_name ON task_events (task, name, number);
CREATE UNIQUE INDEX task_events_by_key ON task_events (task, key) WHERE key IS NOT NULL;

-- `id` is a hash of the secret. The secret is kept too, since every attempt gets the same URL.
CREATE TABLE callbacks (
    id BLOB NOT NULL PRIMARY KEY,
    task BLOB NOT NULL,
    name TEXT NOT NULL,
    secret TEXT NOT NULL
) STRICT;
CREATE UNIQUE INDEX callbacks_by_task ON callbacks (task, name);

-- The number of the event that a record has taken.
ALTER TABLE steps ADD COLUMN event INTEGER;
CREATE INDEX steps_by_event ON steps (task, event) WHERE event IS NOT NULL;

-- The retry that gets the task's events.
ALTER TABLE retried_tasks ADD COLUMN retry BLOB;
