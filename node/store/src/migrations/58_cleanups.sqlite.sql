-- The cleanups that workers have deferred. `step` and `withdrawn_by` are hashes of the keys of step records, and `submitted`
-- is the cleanup task.
CREATE TABLE cleanups (
    task BLOB NOT NULL,
    id BLOB NOT NULL,
    number INTEGER NOT NULL,
    step BLOB NOT NULL,
    withdrawn_by BLOB,
    submitted BLOB,
    agent BLOB NOT NULL,
    runs_when TEXT NOT NULL,
    bytes INTEGER NOT NULL,
    capability TEXT NOT NULL,
    input TEXT NOT NULL,
    PRIMARY KEY (task, id)
) STRICT;
CREATE INDEX cleanups_by_agent ON cleanups (agent);

ALTER TABLE conversations ADD COLUMN last_worker TEXT;

-- The open top-level tasks that rules with `open` count.
CREATE TABLE rule_open_tasks (
    allowance BLOB NOT NULL,
    task BLOB NOT NULL,
    PRIMARY KEY (allowance, task)
) STRICT, WITHOUT ROWID;
CREATE INDEX rule_open_tasks_by_task ON rule_open_tasks (task) WHERE task IS NOT NULL;
