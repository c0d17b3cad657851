ALTER TABLE tasks ADD COLUMN metadata bytea;
ALTER TABLE tasks ADD COLUMN claims bytea;
-- Copies of the links in `queue`, for indexes and locks. A turn's descendants have its conversation too.
ALTER TABLE tasks ADD COLUMN parent uuid;
ALTER TABLE tasks ADD COLUMN root uuid;
ALTER TABLE tasks ADD COLUMN conversation uuid;
CREATE INDEX tasks_by_parent ON tasks (parent, id) WHERE parent IS NOT NULL;
CREATE INDEX children_by_conversation ON tasks (conversation) WHERE conversation IS NOT NULL AND parent IS NOT NULL;

-- The parts that the server has written for the streams of open tasks.
CREATE TABLE server_parts (
    task uuid NOT NULL,
    number bigint NOT NULL,
    attempt bigint NOT NULL,
    part bytea NOT NULL,
    PRIMARY KEY (task, number)
);

-- Apart from `task_checkpoints`, which clients may read.
CREATE TABLE worker_checkpoints (
    task uuid PRIMARY KEY,
    seq bigint NOT NULL,
    updated_at bigint NOT NULL,
    state bytea NOT NULL
);

CREATE TABLE conversations (
    -- A hash of the owner and the name.
    id uuid PRIMARY KEY,
    -- A hash of the client and the external client.
    owner uuid NOT NULL,
    client uuid NOT NULL,
    external_client text,
    name text NOT NULL,
    created_at bigint NOT NULL,
    head uuid,
    head_depth bigint NOT NULL,
    last_turn uuid NOT NULL,
    turn_count bigint NOT NULL,
    open_turns text NOT NULL,
    version bigint NOT NULL,
    patched_version bigint NOT NULL,
    is_deleted boolean NOT NULL,
    updated_at bigint NOT NULL,
    title bytea NOT NULL,
    metadata bytea NOT NULL
);
CREATE INDEX conversations_by_owner ON conversations (owner, last_turn) WHERE owner IS NOT NULL;
CREATE INDEX conversations_by_age ON conversations (last_turn) WHERE is_deleted = false;
CREATE INDEX conversations_to_erase ON conversations (id) WHERE is_deleted = true;

CREATE TABLE turns (
    task uuid PRIMARY KEY,
    conversation uuid NOT NULL,
    previous uuid,
    depth bigint NOT NULL,
    key uuid,
    message_fingerprint bigint NOT NULL,
    message_id bytea,
    version bigint NOT NULL
);
CREATE INDEX turns_by_previous ON turns (coalesce(previous, conversation));
CREATE INDEX turns_by_version ON turns (conversation, version) WHERE conversation IS NOT NULL;
CREATE UNIQUE INDEX turns_by_key ON turns (key) WHERE key IS NOT NULL;

-- The folded output of ended turns, which outlives their chunks.
CREATE TABLE turn_parts (
    task uuid PRIMARY KEY,
    last_seq bigint NOT NULL,
    parts bytea NOT NULL
);

-- muster-protocol, tasks::conversations::end_user::Identity
ALTER TABLE stream_tickets ADD COLUMN end_user text;

-- Webhooks that name no events get none of the kinds that are new from here on.
UPDATE webhooks SET events = events & 262143;
