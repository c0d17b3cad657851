-- Agents with state, whose code runs in processes of its own: whose each class is, and what its instances have.
CREATE TABLE hosted_classes (
    class TEXT PRIMARY KEY,
    owner BLOB NOT NULL,
    needs_credential INTEGER NOT NULL DEFAULT 0,
    -- Its rows in hosted_instances: a million are not counted for each new one.
    instances INTEGER NOT NULL DEFAULT 0
) STRICT, WITHOUT ROWID;
CREATE INDEX hosted_classes_by_owner ON hosted_classes (owner);

CREATE TABLE hosted_instances (
    class TEXT NOT NULL,
    name TEXT NOT NULL,
    epoch INTEGER NOT NULL,
    pages INTEGER NOT NULL DEFAULT 0,
    state TEXT,
    PRIMARY KEY (class, name)
) STRICT;

-- The SQLite database of an instance, which its host keeps in memory.
CREATE TABLE hosted_pages (
    class TEXT NOT NULL,
    name TEXT NOT NULL,
    number INTEGER NOT NULL,
    page BLOB NOT NULL,
    PRIMARY KEY (class, name, number)
) STRICT;

-- Methods that run later: one at a time of each instance, in the order of their times and numbers.
CREATE TABLE hosted_timers (
    class TEXT NOT NULL,
    name TEXT NOT NULL,
    id TEXT NOT NULL,
    at INTEGER NOT NULL,
    number INTEGER NOT NULL,
    -- When it is looked at next: its time, or until when somebody who runs it has it.
    wakes_at INTEGER NOT NULL,
    -- The same for timers that do the same in the same rhythm.
    likeness BLOB NOT NULL,
    body TEXT NOT NULL,
    PRIMARY KEY (class, name, id)
) STRICT;
CREATE INDEX hosted_timers_in_order ON hosted_timers (class, name, at, number);
CREATE INDEX hosted_timers_due ON hosted_timers (wakes_at);
CREATE INDEX hosted_timers_taken ON hosted_timers (class, name, wakes_at) WHERE wakes_at > at;
