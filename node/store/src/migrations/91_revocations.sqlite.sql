-- When access ends that has no row of its own to mark: a console session, an erased end user's tokens, or a rotated key.
CREATE TABLE revocations (
    id BLOB PRIMARY KEY,
    revoked_at INTEGER NOT NULL
) STRICT, WITHOUT ROWID;

CREATE INDEX revocations_by_time ON revocations (revoked_at, id);
