-- A turn stays as long as its conversation.
CREATE INDEX tasks_to_expire ON tasks (ended_at, id) WHERE ended_at IS NOT NULL AND (conversation IS NULL OR parent IS NOT NULL);
CREATE INDEX tasks_by_end_user ON tasks (external_client, client, id) WHERE external_client IS NOT NULL;

-- Without these, deleting a task or an agent would read the whole of each table that refers to it.
CREATE INDEX hirings_by_task ON hirings (task);
CREATE INDEX handoffs_by_parent ON handoffs (parent_task) WHERE parent_task IS NOT NULL;
CREATE INDEX handoffs_by_sender ON handoffs (from_agent);
CREATE INDEX handoffs_by_recipient ON handoffs (to_agent);
CREATE INDEX negotiations_by_task ON negotiations (task) WHERE task IS NOT NULL;
CREATE INDEX agreements_by_client ON agreements (client);
CREATE INDEX agreements_by_provider ON agreements (provider);
CREATE INDEX taken_tasks_by_task ON taken_tasks (task);
CREATE INDEX notes_by_author ON notes (coalesce(from_agent, from_user));
CREATE INDEX team_entries_by_author ON team_entries (author);
CREATE INDEX team_workers_by_team ON team_workers (team);
CREATE INDEX interventions_by_app ON interventions (app);

-- An agreement never changes, but it is erased with either party.
DROP TRIGGER agreements_last;

-- The record that a delivery is about; null if an older node queued it.
ALTER TABLE deliveries ADD COLUMN subject BLOB;
CREATE INDEX deliveries_by_subject ON deliveries (subject);

-- The records that each stored response names.
CREATE TABLE response_subjects (
    subject BLOB NOT NULL,
    key BLOB NOT NULL,
    created_at INTEGER NOT NULL,
    PRIMARY KEY (subject, key)
) STRICT, WITHOUT ROWID;
CREATE INDEX response_subjects_by_age ON response_subjects (created_at);
ALTER TABLE keyed_requests ADD COLUMN is_indexed INTEGER NOT NULL DEFAULT 0;
CREATE INDEX keyed_requests_unindexed ON keyed_requests (key) WHERE body IS NOT NULL AND is_indexed = 0;

-- The highest seq at the last erasure, so that SQLite does not use one twice.
ALTER TABLE messages_swept ADD COLUMN erased_upto INTEGER NOT NULL DEFAULT 0;

UPDATE app_keys SET body = '{}' WHERE NOT EXISTS (SELECT 1 FROM apps WHERE apps.id = app_keys.app);

-- Erasures that have begun. Any node finishes them.
CREATE TABLE erasures (
    kind TEXT NOT NULL,
    id BLOB NOT NULL,
    name TEXT NOT NULL,
    PRIMARY KEY (kind, id, name)
) STRICT, WITHOUT ROWID;

-- Each user's stored bytes. The id of zeros stands for all that has no owner.
CREATE TABLE storage_usage (
    owner BLOB PRIMARY KEY,
    -- The last count, and an estimate of what was added since.
    bytes INTEGER NOT NULL DEFAULT 0,
    counted_at INTEGER NOT NULL DEFAULT 0,
    -- When it is counted again; a change moves that forward to `earliest_at`.
    due_at INTEGER NOT NULL DEFAULT 0,
    earliest_at INTEGER NOT NULL DEFAULT 0
) STRICT, WITHOUT ROWID;
CREATE INDEX storage_usage_by_due ON storage_usage (due_at);
INSERT INTO storage_usage (owner) SELECT id FROM users UNION ALL SELECT zeroblob(16);
