-- In a table WITHOUT ROWID, a search reads every row that it passes whole, so one large row slows the lookups of all
-- others. These tables hold megabytes in a row. Documents come last, since a column is reached through those before it.

-- Or the renames would fail at the triggers of other tables that name these.
PRAGMA legacy_alter_table = ON;

CREATE TABLE new_tasks (
    id BLOB PRIMARY KEY,
    status TEXT NOT NULL,
    client BLOB NOT NULL REFERENCES agents (id),
    client_owner BLOB REFERENCES users (id),
    provider BLOB NOT NULL REFERENCES agents (id),
    capability TEXT NOT NULL,
    max_price INTEGER CHECK (max_price >= 0),
    external_client TEXT,
    hiring BLOB,
    created_at INTEGER NOT NULL,
    updated_at INTEGER NOT NULL,
    ended_at INTEGER,
    -- Whether chunks of the ended task are still to be dropped.
    has_chunks INTEGER NOT NULL DEFAULT 0,
    request BLOB,
    price INTEGER CHECK (price >= 0),
    fee INTEGER NOT NULL DEFAULT 0 CHECK (fee >= 0),
    escrow TEXT NOT NULL DEFAULT 'none' CHECK (escrow IN ('none', 'held', 'released', 'refunded')),
    progress_percent REAL,
    progress_message TEXT,
    queue TEXT,
    error TEXT,
    input TEXT NOT NULL,
    output TEXT
) STRICT;
INSERT INTO new_tasks
SELECT id, status, client, client_owner, provider, capability, max_price, external_client, hiring, created_at, updated_at,
    ended_at, has_chunks, request, price, fee, escrow, progress_percent, progress_message, queue, error, input, output
FROM tasks;
DROP TABLE tasks;
ALTER TABLE new_tasks RENAME TO tasks;

CREATE INDEX tasks_by_client ON tasks (client, id);
CREATE INDEX tasks_by_provider ON tasks (provider, id);
CREATE INDEX tasks_by_client_owner ON tasks (client_owner, id);
CREATE INDEX tasks_by_hiring ON tasks (hiring, id) WHERE hiring IS NOT NULL;
CREATE INDEX tasks_to_purge ON tasks (ended_at, id) WHERE has_chunks = 1 AND ended_at IS NOT NULL;
CREATE UNIQUE INDEX tasks_by_request ON tasks (request) WHERE request IS NOT NULL;
CREATE INDEX tasks_by_client_status ON tasks (client, status, id);
CREATE INDEX tasks_by_provider_status ON tasks (provider, status, id);
CREATE INDEX tasks_by_client_owner_status ON tasks (client_owner, status, id);
CREATE INDEX tasks_open ON tasks (id) WHERE status IN ('pending', 'in_progress');
CREATE INDEX tasks_ended_of_client ON tasks (client, ended_at, id) WHERE ended_at IS NOT NULL;
CREATE INDEX tasks_ended_of_owner ON tasks (client_owner, ended_at, id) WHERE client_owner IS NOT NULL AND ended_at IS NOT NULL;
CREATE INDEX tasks_withdrawn ON tasks (provider, ended_at, id) WHERE status = 'cancelled';

CREATE TRIGGER hirings_follow_their_task AFTER UPDATE OF status ON tasks WHEN new.hiring IS NOT NULL
BEGIN
    UPDATE hirings SET status = new.status WHERE id = new.hiring AND task = new.id;
END;
CREATE TRIGGER stream_tickets_end_after_their_task AFTER UPDATE OF ended_at ON tasks
WHEN new.ended_at IS NOT NULL AND old.ended_at IS NULL
BEGIN
    UPDATE stream_tickets SET expires_at = min(expires_at, new.ended_at + 3600000) WHERE task = new.id;
END;
CREATE TRIGGER tasks_say_who_had_them AFTER UPDATE OF provider ON tasks
FOR EACH ROW WHEN (NEW.provider <> OLD.provider AND zeroblob(16) NOT IN (NEW.provider, OLD.provider))
BEGIN
    INSERT OR IGNORE INTO taken_tasks VALUES (OLD.provider, NEW.updated_at, OLD.id, OLD.updated_at);
END;

CREATE TABLE new_task_checkpoints (
    task BLOB PRIMARY KEY REFERENCES tasks (id),
    seq INTEGER NOT NULL,
    updated_at INTEGER NOT NULL,
    state TEXT NOT NULL
) STRICT;
INSERT INTO new_task_checkpoints SELECT task, seq, updated_at, state FROM task_checkpoints;
DROP TABLE task_checkpoints;
ALTER TABLE new_task_checkpoints RENAME TO task_checkpoints;

CREATE TABLE new_handoffs (
    message BLOB PRIMARY KEY,
    task BLOB NOT NULL UNIQUE REFERENCES tasks (id),
    parent_task BLOB REFERENCES tasks (id),
    from_agent BLOB NOT NULL REFERENCES agents (id),
    to_agent BLOB NOT NULL REFERENCES agents (id),
    required_capabilities TEXT NOT NULL,
    price INTEGER CHECK (price >= 0),
    created_at INTEGER NOT NULL,
    accepted_at INTEGER,
    declined_at INTEGER,
    reason TEXT,
    -- Whether the task of a declined one is still to be cancelled.
    to_cancel INTEGER NOT NULL DEFAULT 0,
    context TEXT,
    CHECK (accepted_at IS NULL OR declined_at IS NULL)
) STRICT;
INSERT INTO new_handoffs
SELECT message, task, parent_task, from_agent, to_agent, required_capabilities, price, created_at, accepted_at, declined_at,
    reason, to_cancel, context
FROM handoffs;
DROP TABLE handoffs;
ALTER TABLE new_handoffs RENAME TO handoffs;
CREATE INDEX handoffs_to_cancel ON handoffs (message) WHERE to_cancel = 1;

PRAGMA legacy_alter_table = OFF;
