ALTER TABLE tasks ADD COLUMN metadata TEXT;
ALTER TABLE tasks ADD COLUMN claims TEXT;
-- Copies of the links in `queue`, for indexes and locks. A turn's descendants have its conversation too.
ALTER TABLE tasks ADD COLUMN parent BLOB;
ALTER TABLE tasks ADD COLUMN root BLOB;
ALTER TABLE tasks ADD COLUMN conversation BLOB;
CREATE INDEX tasks_by_parent ON tasks (parent, id) WHERE parent IS NOT NULL;
CREATE INDEX children_by_conversation ON tasks (conversation) WHERE conversation IS NOT NULL AND parent IS NOT NULL;
-- Or a pool would walk past all parked tasks of its agent.
CREATE INDEX tasks_unqueued ON tasks (provider, id) WHERE status = 'pending' AND queue IS NULL;

-- The parts that the server has written for the streams of open tasks.
CREATE TABLE server_parts (
    task BLOB NOT NULL,
    number INTEGER NOT NULL,
    attempt INTEGER NOT NULL,
    part TEXT NOT NULL,
    PRIMARY KEY (task, number)
) STRICT;

-- Apart from `task_checkpoints`, which clients may read.
CREATE TABLE worker_checkpoints (
    task BLOB PRIMARY KEY,
    seq INTEGER NOT NULL,
    updated_at INTEGER NOT NULL,
    state TEXT NOT NULL
) STRICT;

CREATE TABLE conversations (
    -- A hash of the owner and the name.
    id BLOB PRIMARY KEY,
    -- A hash of the client and the external client.
    owner BLOB NOT NULL,
    client BLOB NOT NULL,
    external_client TEXT,
    name TEXT NOT NULL,
    created_at INTEGER NOT NULL,
    head BLOB,
    head_depth INTEGER NOT NULL,
    last_turn BLOB NOT NULL,
    turn_count INTEGER NOT NULL,
    open_turns TEXT NOT NULL,
    version INTEGER NOT NULL,
    patched_version INTEGER NOT NULL,
    is_deleted INTEGER NOT NULL,
    updated_at INTEGER NOT NULL,
    title TEXT NOT NULL,
    metadata TEXT NOT NULL
) STRICT;
CREATE INDEX conversations_by_owner ON conversations (owner, last_turn) WHERE owner IS NOT NULL;
CREATE INDEX conversations_by_age ON conversations (last_turn) WHERE is_deleted = 0;
CREATE INDEX conversations_to_erase ON conversations (id) WHERE is_deleted = 1;

CREATE TABLE turns (
    task BLOB PRIMARY KEY,
    conversation BLOB NOT NULL,
    previous BLOB,
    depth INTEGER NOT NULL,
    key BLOB,
    message_fingerprint INTEGER NOT NULL,
    message_id TEXT,
    version INTEGER NOT NULL
) WITHOUT ROWID, STRICT;
CREATE INDEX turns_by_previous ON turns (coalesce(previous, conversation));
CREATE INDEX turns_by_version ON turns (conversation, version) WHERE conversation IS NOT NULL;
CREATE UNIQUE INDEX turns_by_key ON turns (key) WHERE key IS NOT NULL;

-- The folded output of ended turns, which outlives their chunks.
CREATE TABLE turn_parts (
    task BLOB PRIMARY KEY,
    last_seq INTEGER NOT NULL,
    parts TEXT NOT NULL
) STRICT;

-- muster-protocol, tasks::conversations::end_user::Identity
ALTER TABLE stream_tickets ADD COLUMN end_user TEXT;

-- Webhooks that name no events get none of the kinds that are new from here on.
UPDATE webhooks SET events = events & 262143;
