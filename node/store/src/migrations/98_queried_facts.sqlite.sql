-- Facts of JSON documents that queries test. The next rewrites fill them in.
ALTER TABLE tasks ADD COLUMN flags INTEGER NOT NULL DEFAULT 0;
ALTER TABLE work ADD COLUMN is_cancelling INTEGER NOT NULL DEFAULT 0;
ALTER TABLE work ADD COLUMN socket INTEGER;
ALTER TABLE negotiations ADD COLUMN client_has_offered INTEGER NOT NULL DEFAULT 0;
ALTER TABLE negotiations ADD COLUMN provider_has_offered INTEGER NOT NULL DEFAULT 0;
ALTER TABLE teams ADD COLUMN create_key INTEGER;

-- The agents that `agents.visible_to` lists.
CREATE TABLE agent_viewers (
    agent BLOB NOT NULL,
    viewer BLOB NOT NULL,
    PRIMARY KEY (agent, viewer)
) STRICT, WITHOUT ROWID;
