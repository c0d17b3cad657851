-- muster-protocol, tasks::conversations::state::StoredState.
CREATE TABLE turn_states (
    task BLOB NOT NULL,
    name TEXT NOT NULL,
    agent BLOB NOT NULL,
    owner BLOB,
    number INTEGER NOT NULL,
    base BLOB,
    checksum INTEGER NOT NULL,
    delta BLOB NOT NULL,
    PRIMARY KEY (task, name)
) STRICT;

-- Apart from `agent_capabilities`, whose rows are replaced whenever an agent gains a capability.
CREATE TABLE input_schemas (
    agent BLOB NOT NULL,
    folded TEXT NOT NULL,
    updated_at INTEGER NOT NULL,
    document TEXT NOT NULL,
    PRIMARY KEY (agent, folded)
) STRICT;
