-- muster-protocol, tasks::conversations::state::StoredState.
CREATE TABLE turn_states (
    task uuid NOT NULL,
    name bytea NOT NULL,
    agent uuid NOT NULL,
    owner uuid,
    number bigint NOT NULL,
    base uuid,
    checksum bigint NOT NULL,
    delta bytea NOT NULL,
    PRIMARY KEY (task, name)
);

-- Apart from `agent_capabilities`, whose rows are replaced whenever an agent gains a capability.
CREATE TABLE input_schemas (
    agent uuid NOT NULL,
    folded text COLLATE "C" NOT NULL,
    updated_at bigint NOT NULL,
    document bytea NOT NULL,
    PRIMARY KEY (agent, folded)
);
