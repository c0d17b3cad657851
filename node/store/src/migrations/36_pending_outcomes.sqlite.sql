-- Outcomes that an agent's own row does not count yet: one row for each agent (tables/agents/outcomes.rs).
CREATE TABLE pending_outcomes (
    agent BLOB PRIMARY KEY,
    version INTEGER NOT NULL DEFAULT 0,
    completed INTEGER NOT NULL DEFAULT 0,
    failed INTEGER NOT NULL DEFAULT 0
) STRICT, WITHOUT ROWID;

CREATE TRIGGER add_pending_outcomes AFTER INSERT ON agents
BEGIN
    INSERT INTO pending_outcomes (agent) VALUES (new.id);
END;
INSERT INTO pending_outcomes (agent) SELECT id FROM agents;
