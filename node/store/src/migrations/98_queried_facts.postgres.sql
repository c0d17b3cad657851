-- Facts of JSON documents that queries test. The next rewrites fill them in.
ALTER TABLE tasks ADD COLUMN flags bigint NOT NULL DEFAULT 0;
ALTER TABLE work ADD COLUMN is_cancelling boolean NOT NULL DEFAULT false;
ALTER TABLE work ADD COLUMN socket bigint;
ALTER TABLE negotiations ADD COLUMN client_has_offered boolean NOT NULL DEFAULT false;
ALTER TABLE negotiations ADD COLUMN provider_has_offered boolean NOT NULL DEFAULT false;
ALTER TABLE teams ADD COLUMN create_key bigint;

-- The agents that `agents.visible_to` lists.
CREATE TABLE agent_viewers (
    agent uuid NOT NULL,
    viewer uuid NOT NULL,
    PRIMARY KEY (agent, viewer)
);
