-- Money and work between owners.

-- The capabilities and handlers that an agent has unregistered.
ALTER TABLE agents ADD COLUMN removed_handlers bytea;

-- The agents that were banned or have unregistered a handler, until the waits on them have been ended.
CREATE TABLE departures (
    agent uuid PRIMARY KEY,
    departed_at bigint NOT NULL,
    due_at bigint NOT NULL
);
CREATE INDEX departures_due ON departures (due_at);

-- From this time on, no new task can use the agreement.
ALTER TABLE agreements ADD COLUMN expires_at bigint;
-- A withdrawn agreement counts as used, so that a withdrawal and a new task compete for one row.
ALTER TABLE used_agreements ADD COLUMN withdrawn_at bigint;
