ALTER TABLE tasks ADD COLUMN tags bytea;

-- `tag` is a hash of the name and the value.
CREATE TABLE task_tags (
    tag uuid NOT NULL,
    task uuid NOT NULL,
    PRIMARY KEY (tag, task)
);
CREATE INDEX task_tags_by_task ON task_tags (task);

-- Tasks that have a retry.
CREATE TABLE retried_tasks (
    task uuid PRIMARY KEY
);
INSERT INTO retried_tasks (task)
SELECT id FROM tasks WHERE status IN ('failed', 'cancelled') AND id IN (
    SELECT substring(queue FROM '"retry_of":"([0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12})"')::uuid
    FROM tasks WHERE strpos(queue, '"retry_of":"') > 0);

-- muster-protocol, tasks::rules::rulebook::RuleSet. Each change gets a version above all others.
CREATE TABLE rule_sets (
    owner uuid PRIMARY KEY,
    version bigint NOT NULL,
    document bytea NOT NULL
);
CREATE INDEX rule_sets_by_version ON rule_sets (version);

-- The live claims that an allowance counts.
CREATE TABLE rule_claims (
    allowance uuid NOT NULL,
    task uuid NOT NULL,
    PRIMARY KEY (allowance, task)
) WITH (autovacuum_vacuum_scale_factor = 0.02);
CREATE INDEX rule_claims_by_task ON rule_claims (task) WHERE task IS NOT NULL;

-- muster-protocol, tasks::rules::allowance::AllowanceRow.
CREATE TABLE allowances (
    id uuid PRIMARY KEY,
    owner uuid NOT NULL,
    due_at bigint,
    state text NOT NULL
) WITH (fillfactor = 80);
CREATE INDEX allowances_by_due ON allowances (due_at) WHERE due_at IS NOT NULL;

-- muster-protocol, tasks::rules::admission::WaitLane.
CREATE TABLE wait_lanes (
    lane uuid PRIMARY KEY,
    owner uuid NOT NULL,
    allowance uuid NOT NULL,
    served_at bigint NOT NULL,
    admitted uuid
);
CREATE INDEX wait_lanes_by_allowance ON wait_lanes (allowance, served_at);
CREATE INDEX wait_lanes_by_owner ON wait_lanes (owner);

-- One row for each meter of a report, in millionths. `owner` is the user of the task's client, or else that client.
-- It is all zeros if the worker was another owner's.
CREATE TABLE task_usage (
    task uuid NOT NULL,
    report uuid NOT NULL,
    meter text NOT NULL,
    amount bigint NOT NULL,
    step text,
    owner uuid NOT NULL,
    at bigint NOT NULL,
    PRIMARY KEY (task, report, meter)
);
CREATE INDEX task_usage_by_owner ON task_usage (owner, at);

-- What the tree of a root with a budget has used of that budget's meters.
CREATE TABLE budget_usage (
    task uuid NOT NULL,
    meter text NOT NULL,
    amount bigint NOT NULL,
    PRIMARY KEY (task, meter)
);
