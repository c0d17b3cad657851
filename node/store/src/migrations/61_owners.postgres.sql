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

-- The capability's price, by which searches filter and sort: -1 if it is metered, and NULL if it is unknown. An older release
-- changes an agent's prices without updating this column, so the trigger marks them as unknown.
ALTER TABLE agent_capabilities ADD COLUMN price bigint;
CREATE FUNCTION agents_forget_prices() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    UPDATE agent_capabilities SET price = NULL WHERE agent = new.id;
    RETURN NULL;
END
$$;
CREATE TRIGGER agents_forget_prices AFTER UPDATE OF handlers, base_price, own_base_price ON agents FOR EACH ROW
WHEN ((old.handlers, old.base_price, old.own_base_price) IS DISTINCT FROM (new.handlers, new.base_price, new.own_base_price))
EXECUTE FUNCTION agents_forget_prices();

-- The buyers for which a failure has lowered the agent's reputation. A buyer is a user, or an agent without an owner.
CREATE TABLE failed_buyers (
    agent uuid NOT NULL,
    buyer uuid NOT NULL,
    PRIMARY KEY (agent, buyer)
);
CREATE INDEX failed_buyers_by_buyer ON failed_buyers (buyer);
