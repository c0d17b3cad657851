ALTER TABLE tasks ADD COLUMN tags TEXT;

-- `tag` is a hash of the name and the value.
CREATE TABLE task_tags (
    tag BLOB NOT NULL,
    task BLOB NOT NULL,
    PRIMARY KEY (tag, task)
) STRICT, WITHOUT ROWID;
CREATE INDEX task_tags_by_task ON task_tags (task);

-- Tasks that have a retry.
CREATE TABLE retried_tasks (
    task BLOB NOT NULL PRIMARY KEY
) STRICT, WITHOUT ROWID;
INSERT INTO retried_tasks (task)
SELECT id FROM tasks WHERE status IN ('failed', 'cancelled') AND id IN (
    SELECT unhex(substr(queue, instr(queue, '"retry_of":"') + 12, 36), '-')
    FROM tasks WHERE instr(queue, '"retry_of":"') > 0);

-- muster-protocol, tasks::rules::rulebook::RuleSet. Each change gets a version above all others.
CREATE TABLE rule_sets (
    owner BLOB NOT NULL PRIMARY KEY,
    version INTEGER NOT NULL,
    document TEXT NOT NULL
) STRICT;
CREATE INDEX rule_sets_by_version ON rule_sets (version);

-- The live claims that an allowance counts.
CREATE TABLE rule_claims (
    allowance BLOB NOT NULL,
    task BLOB NOT NULL,
    PRIMARY KEY (allowance, task)
) STRICT, WITHOUT ROWID;
CREATE INDEX rule_claims_by_task ON rule_claims (task);

-- muster-protocol, tasks::rules::allowance::AllowanceRow.
CREATE TABLE allowances (
    id BLOB NOT NULL PRIMARY KEY,
    owner BLOB NOT NULL,
    due_at INTEGER,
    state TEXT NOT NULL
) STRICT;
CREATE INDEX allowances_by_due ON allowances (due_at) WHERE due_at IS NOT NULL;

-- muster-protocol, tasks::rules::admission::WaitLane.
CREATE TABLE wait_lanes (
    lane BLOB NOT NULL PRIMARY KEY,
    owner BLOB NOT NULL,
    allowance BLOB NOT NULL,
    served_at INTEGER NOT NULL,
    admitted BLOB
) STRICT, WITHOUT ROWID;
CREATE INDEX wait_lanes_by_allowance ON wait_lanes (allowance, served_at);
CREATE INDEX wait_lanes_by_owner ON wait_lanes (owner);

-- One row for each meter of a report, in millionths. `owner` is the user of the task's client, or else that client.
-- It is all zeros if the worker was another owner's.
CREATE TABLE task_usage (
    task BLOB NOT NULL,
    report BLOB NOT NULL,
    meter TEXT NOT NULL,
    amount INTEGER NOT NULL,
    step TEXT,
    owner BLOB NOT NULL,
    at INTEGER NOT NULL,
    PRIMARY KEY (task, report, meter)
) STRICT, WITHOUT ROWID;
CREATE INDEX task_usage_by_owner ON task_usage (owner, at);

-- What the tree of a root with a budget has used of that budget's meters.
CREATE TABLE budget_usage (
    task BLOB NOT NULL,
    meter TEXT NOT NULL,
    amount INTEGER NOT NULL,
    PRIMARY KEY (task, meter)
) STRICT, WITHOUT ROWID;
