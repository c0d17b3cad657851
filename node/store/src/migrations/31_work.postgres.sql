-- What a task keeps of its queue (muster-protocol, work::terms::Standing).
ALTER TABLE tasks ADD COLUMN queue text;

-- What pools reach for. Behind a long queue nearly all tasks have one provider, and the planner takes no index by provider alone.
CREATE INDEX tasks_unqueued ON tasks (provider, id) WHERE status = 'pending' AND queue IS NULL;

-- The provider of tasks that nobody has.
INSERT INTO agents (id, name, did, capabilities, pricing_model, base_price, protocol_versions, metadata, status, reputation,
    created_at, updated_at, visible_to, takes_work_from)
VALUES ('00000000-0000-0000-0000-000000000000'::uuid, 'nobody', 'nobody', '[]', 'fixed', 0, '[]', '{}', 'draft', 0, 0, 0, 'owner', 'owner');

-- Claims that come and go are no reassignments.
DROP TRIGGER tasks_say_who_had_them ON tasks;
CREATE TRIGGER tasks_say_who_had_them AFTER UPDATE OF provider ON tasks
FOR EACH ROW WHEN (NEW.provider <> OLD.provider AND '00000000-0000-0000-0000-000000000000'::uuid NOT IN (NEW.provider, OLD.provider))
EXECUTE FUNCTION tasks_say_who_had_them();

-- Webhooks that name no events get none of the kinds that are new from here on.
UPDATE webhooks SET events = events & 65535;

-- Open work only: of a task with the same id, or with a message for a group at /v1.
CREATE TABLE work (
    id uuid PRIMARY KEY,
    lane uuid NOT NULL,
    -- Against whose bound it counts; who takes turns with others.
    owner uuid NOT NULL,
    party uuid NOT NULL,
    priority bigint NOT NULL,
    phase text NOT NULL,
    available_at bigint NOT NULL,
    -- Only while it waits for a worker.
    turn bigint,
    -- Nothing is due before. A renewal leaves it as it is, and so changes no index.
    due_at bigint,
    holder bigint,
    -- muster-protocol, work::state::Work
    state text NOT NULL,
    message bytea
) WITH (fillfactor = 80, autovacuum_vacuum_scale_factor = 0.02);

CREATE INDEX work_by_turn ON work (lane, turn, id);
CREATE INDEX work_by_party ON work (party, priority, turn) WHERE turn IS NOT NULL;
CREATE INDEX work_by_owner ON work (owner, lane);
CREATE INDEX work_by_due ON work (due_at) WHERE due_at IS NOT NULL;
CREATE INDEX work_by_holder ON work (holder) WHERE holder IS NOT NULL;

-- Nodes whose sockets have claims.
CREATE TABLE holders (
    id bigint PRIMARY KEY,
    node text NOT NULL,
    seen_at bigint NOT NULL
);

-- Agents that lost or gave back their last tasks for anybody.
CREATE TABLE work_strikes (
    agent uuid PRIMARY KEY,
    in_a_row bigint NOT NULL,
    barred_until bigint NOT NULL
);

CREATE TABLE dead_letters (
    client uuid NOT NULL,
    task uuid NOT NULL,
    PRIMARY KEY (client, task)
);

-- Who has ever joined the channel of a team.
CREATE TABLE team_workers (
    agent uuid NOT NULL,
    team uuid NOT NULL,
    PRIMARY KEY (agent, team)
);

CREATE TABLE work_groups (
    lane uuid PRIMARY KEY,
    app uuid NOT NULL,
    channel uuid NOT NULL,
    used_at bigint NOT NULL
);

CREATE INDEX work_groups_by_app ON work_groups (app);
CREATE INDEX work_groups_by_use ON work_groups (used_at);
