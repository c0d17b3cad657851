-- One row for each running process of a cluster. `renewal` counts the process's writes of its row.
-- `unheard` lists the registered processes that this process receives no frames from.
CREATE TABLE cluster_members (
    node text COLLATE "C" NOT NULL,
    incarnation bigint NOT NULL,
    renewal bigint NOT NULL,
    is_working boolean NOT NULL,
    unheard text NOT NULL,
    at timestamptz NOT NULL,
    PRIMARY KEY (node, incarnation)
);
