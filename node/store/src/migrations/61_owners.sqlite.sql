-- Money and work between owners.

-- The capabilities and handlers that an agent has unregistered.
ALTER TABLE agents ADD COLUMN removed_handlers TEXT;

-- The agents that were banned or have unregistered a handler, until the waits on them have been ended.
CREATE TABLE departures (
    agent BLOB PRIMARY KEY,
    departed_at INTEGER NOT NULL,
    due_at INTEGER NOT NULL
) STRICT, WITHOUT ROWID;
CREATE INDEX departures_due ON departures (due_at);

-- From this time on, no new task can use the agreement.
ALTER TABLE agreements ADD COLUMN expires_at INTEGER;
-- A withdrawn agreement counts as used, so that a withdrawal and a new task compete for one row.
ALTER TABLE used_agreements ADD COLUMN withdrawn_at INTEGER;
