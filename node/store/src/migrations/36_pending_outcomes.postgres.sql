-- Outcomes that an agent's own row does not count yet: one row for each agent (tables/agents/outcomes.rs).
CREATE TABLE pending_outcomes (
    agent uuid NOT NULL,
    version bigint NOT NULL DEFAULT 0,
    completed bigint NOT NULL DEFAULT 0,
    failed bigint NOT NULL DEFAULT 0,
    PRIMARY KEY (agent, version)
);

-- A trigger, so that the agents that older nodes register have a row too.
CREATE FUNCTION muster_add_pending_outcomes() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    INSERT INTO pending_outcomes (agent) VALUES (NEW.id);
    RETURN NULL;
END $$;
CREATE TRIGGER add_pending_outcomes AFTER INSERT ON agents FOR EACH ROW EXECUTE FUNCTION muster_add_pending_outcomes();
INSERT INTO pending_outcomes (agent) SELECT id FROM agents;
