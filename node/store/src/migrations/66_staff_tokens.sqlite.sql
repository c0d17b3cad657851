-- The named tokens of the people who run the server. The table is small, so only `hash` needs an index.
CREATE TABLE staff_tokens (
    id BLOB PRIMARY KEY,
    hash BLOB NOT NULL,
    name TEXT NOT NULL,
    role TEXT NOT NULL,
    created_at INTEGER NOT NULL,
    expires_at INTEGER NOT NULL,
    revoked_at INTEGER
) STRICT, WITHOUT ROWID;

CREATE UNIQUE INDEX staff_tokens_by_hash ON staff_tokens (hash);
