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

-- The buyers for which a failure has lowered the agent's reputation. A buyer is a user, or an agent without an owner.
CREATE TABLE failed_buyers (
    agent uuid NOT NULL,
    buyer uuid NOT NULL,
    PRIMARY KEY (agent, buyer)
);
CREATE INDEX failed_buyers_by_buyer ON failed_buyers (buyer);
