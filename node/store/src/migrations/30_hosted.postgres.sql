-- Agents with state, whose code runs in processes of its own: whose each class is, and what its instances have.
CREATE TABLE hosted_classes (
    class text PRIMARY KEY,
    owner uuid NOT NULL,
    needs_credential boolean NOT NULL DEFAULT false,
    -- Its rows in hosted_instances: a million are not counted for each new one.
    instances bigint NOT NULL DEFAULT 0
);
CREATE INDEX hosted_classes_by_owner ON hosted_classes (owner);

CREATE TABLE hosted_instances (
    class text NOT NULL,
    name text NOT NULL,
    epoch bigint NOT NULL,
    pages bigint NOT NULL DEFAULT 0,
    state bytea,
    PRIMARY KEY (class, name)
);

-- The SQLite database of an instance, which its host keeps in memory.
CREATE TABLE hosted_pages (
    class text NOT NULL,
    name text NOT NULL,
    number bigint NOT NULL,
    page bytea NOT NULL,
    PRIMARY KEY (class, name, number)
);

-- Methods that run later: one at a time of each instance, in the order of their times and numbers.
CREATE TABLE hosted_timers (
    class text NOT NULL,
    name text NOT NULL,
    id text NOT NULL,
    at bigint NOT NULL,
    number bigint NOT NULL,
    -- When it is looked at next: its time, or until when somebody who runs it has it.
    wakes_at bigint NOT NULL,
    -- The same for timers that do the same in the same rhythm.
    likeness bytea NOT NULL,
    body bytea NOT NULL,
    PRIMARY KEY (class, name, id)
);
CREATE INDEX hosted_timers_in_order ON hosted_timers (class, name, at, number);
CREATE INDEX hosted_timers_due ON hosted_timers (wakes_at);
CREATE INDEX hosted_timers_taken ON hosted_timers (class, name, wakes_at) WHERE wakes_at > at;
