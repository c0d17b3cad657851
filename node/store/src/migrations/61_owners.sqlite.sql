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

-- The capability's price, by which searches filter and sort: -1 if it is metered, and NULL if it is unknown. An older release
-- changes an agent's prices without updating this column, so the trigger marks them as unknown.
ALTER TABLE agent_capabilities ADD COLUMN price INTEGER;
CREATE TRIGGER agents_forget_prices AFTER UPDATE OF handlers, base_price, own_base_price ON agents
WHEN old.handlers IS NOT new.handlers OR old.base_price <> new.base_price OR old.own_base_price IS NOT new.own_base_price
BEGIN
    UPDATE agent_capabilities SET price = NULL WHERE agent = new.id;
END;

-- The buyers for which a failure has lowered the agent's reputation. A buyer is a user, or an agent without an owner.
CREATE TABLE failed_buyers (
    agent BLOB NOT NULL,
    buyer BLOB NOT NULL,
    PRIMARY KEY (agent, buyer)
) STRICT, WITHOUT ROWID;
CREATE INDEX failed_buyers_by_buyer ON failed_buyers (buyer);
