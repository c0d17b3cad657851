-- The step that a cleanup reverses, as JSON. It is set only for an undo.
ALTER TABLE cleanups ADD COLUMN undoes TEXT;

-- The attempts that have ended, but whose steps may still be running. Cleanups wait for them.
CREATE TABLE stopping_attempts (
    task BLOB NOT NULL,
    attempt INTEGER NOT NULL,
    agent BLOB NOT NULL,
    since INTEGER NOT NULL,
    will_report INTEGER NOT NULL,
    is_self_reported INTEGER NOT NULL,
    PRIMARY KEY (task, attempt, agent)
) STRICT, WITHOUT ROWID;
CREATE INDEX stopping_attempts_by_agent ON stopping_attempts (agent);
