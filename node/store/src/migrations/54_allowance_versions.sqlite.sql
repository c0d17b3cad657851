-- The changing part of an allowance. Its key rises with each change (tables/rules/limit_counters.rs).
CREATE TABLE allowance_versions (
    id BLOB NOT NULL,
    version INTEGER NOT NULL,
    owner BLOB NOT NULL,
    claims INTEGER,
    state TEXT NOT NULL,
    PRIMARY KEY (id, version)
) STRICT;
