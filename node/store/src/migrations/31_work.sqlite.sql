-- What a task keeps of its queue (muster-protocol, work::terms::Standing).
ALTER TABLE tasks ADD COLUMN queue TEXT;

-- The provider of tasks that nobody has.
INSERT INTO agents (id, name, did, capabilities, pricing_model, base_price, protocol_versions, metadata, status, reputation,
    created_at, updated_at, visible_to, takes_work_from)
VALUES (zeroblob(16), 'nobody', 'nobody', '[]', 'fixed', 0, '[]', '{}', 'draft', 0, 0, 0, 'owner', 'owner');

-- Claims that come and go are no reassignments.
DROP TRIGGER tasks_say_who_had_them;
CREATE TRIGGER tasks_say_who_had_them AFTER UPDATE OF provider ON tasks
FOR EACH ROW WHEN (NEW.provider <> OLD.provider AND zeroblob(16) NOT IN (NEW.provider, OLD.provider))
BEGIN
    INSERT OR IGNORE INTO taken_tasks VALUES (OLD.provider, NEW.updated_at, OLD.id, OLD.updated_at);
END;

-- Webhooks that name no events get none of the kinds that are new from here on.
UPDATE webhooks SET events = events & 65535;

-- Open work only: of a task with the same id, or with a message for a group at /v1.
CREATE TABLE work (
    id BLOB PRIMARY KEY,
    lane BLOB NOT NULL,
    -- Against whose bound it counts; who takes turns with others.
    owner BLOB NOT NULL,
    party BLOB NOT NULL,
    priority INTEGER NOT NULL,
    phase TEXT NOT NULL,
    available_at INTEGER NOT NULL,
    -- Only while it waits for a worker.
    turn INTEGER,
    -- Nothing is due before. A renewal leaves it as it is, and so changes no index.
    due_at INTEGER,
    holder INTEGER,
    -- muster-protocol, work::state::Work
    state TEXT NOT NULL,
    message TEXT
) STRICT;

CREATE INDEX work_by_turn ON work (lane, turn, id);
CREATE INDEX work_by_party ON work (party, priority, turn) WHERE turn IS NOT NULL;
CREATE INDEX work_by_owner ON work (owner, lane);
CREATE INDEX work_by_due ON work (due_at) WHERE due_at IS NOT NULL;
CREATE INDEX work_by_holder ON work (holder) WHERE holder IS NOT NULL;

-- Nodes whose sockets have claims.
CREATE TABLE holders (
    id INTEGER PRIMARY KEY,
    node TEXT NOT NULL,
    seen_at INTEGER NOT NULL
) WITHOUT ROWID, STRICT;

-- Agents that lost or gave back their last tasks for anybody.
CREATE TABLE work_strikes (
    agent BLOB PRIMARY KEY,
    in_a_row INTEGER NOT NULL,
    barred_until INTEGER NOT NULL
) WITHOUT ROWID, STRICT;

CREATE TABLE dead_letters (
    client BLOB NOT NULL,
    task BLOB NOT NULL,
    PRIMARY KEY (client, task)
) WITHOUT ROWID, STRICT;

-- Who has ever joined the channel of a team.
CREATE TABLE team_workers (
    agent BLOB NOT NULL,
    team BLOB NOT NULL,
    PRIMARY KEY (agent, team)
) WITHOUT ROWID, STRICT;

CREATE TABLE work_groups (
    lane BLOB PRIMARY KEY,
    app BLOB NOT NULL,
    channel BLOB NOT NULL,
    used_at INTEGER NOT NULL
) WITHOUT ROWID, STRICT;

CREATE INDEX work_groups_by_app ON work_groups (app);
CREATE INDEX work_groups_by_use ON work_groups (used_at);
