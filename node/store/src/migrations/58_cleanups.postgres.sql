-- The cleanups that workers have deferred. `step` and `withdrawn_by` are hashes of the keys of step records, and `submitted`
-- is the cleanup task.
CREATE TABLE cleanups (
    task uuid NOT NULL,
    id uuid NOT NULL,
    number bigint NOT NULL,
    step uuid NOT NULL,
    withdrawn_by uuid,
    submitted uuid,
    agent uuid NOT NULL,
    runs_when text NOT NULL,
    bytes bigint NOT NULL,
    capability bytea NOT NULL,
    input bytea NOT NULL,
    PRIMARY KEY (task, id)
);
CREATE INDEX cleanups_by_agent ON cleanups (agent);

ALTER TABLE conversations ADD COLUMN last_worker bytea;

-- The open top-level tasks that rules with `open` count.
CREATE TABLE rule_open_tasks (
    allowance uuid NOT NULL,
    task uuid NOT NULL,
    PRIMARY KEY (allowance, task)
) WITH (autovacuum_vacuum_scale_factor = 0.02);
CREATE INDEX rule_open_tasks_by_task ON rule_open_tasks (task) WHERE task IS NOT NULL;
