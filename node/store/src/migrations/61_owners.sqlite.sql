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

-- The buyers for which a failure has lowered the agent's reputation. A buyer is a user, or an agent without an owner.
CREATE TABLE failed_buyers (
    agent BLOB NOT NULL,
    buyer BLOB NOT NULL,
    PRIMARY KEY (agent, buyer)
) STRICT, WITHOUT ROWID;
CREATE INDEX failed_buyers_by_buyer ON failed_buyers (buyer);
