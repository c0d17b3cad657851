-- The step that a cleanup reverses, as JSON. It is set only for an undo.
ALTER TABLE cleanups ADD COLUMN undoes bytea;

-- The attempts that have ended, but whose steps may still be running. Cleanups wait for them.
CREATE TABLE stopping_attempts (
    task uuid NOT NULL,
    attempt bigint NOT NULL,
    agent uuid NOT NULL,
    since bigint NOT NULL,
    will_report boolean NOT NULL,
    is_self_reported boolean NOT NULL,
    PRIMARY KEY (task, attempt, agent)
);
CREATE INDEX stopping_attempts_by_agent ON stopping_attempts (agent);
