-- The usage of deleted tasks, as hourly totals.
CREATE TABLE deleted_usage (
    owner BLOB NOT NULL,
    hour INTEGER NOT NULL,
    id BLOB NOT NULL,
    -- A hash of the meter and the labels. An erasure removes it together with the end user.
    hash BLOB,
    amount INTEGER NOT NULL,
    meter TEXT NOT NULL,
    last_at INTEGER NOT NULL,
    capability TEXT,
    client BLOB,
    external_client TEXT,
    conversation BLOB,
    tags TEXT NOT NULL,
    PRIMARY KEY (owner, hour, id)
) STRICT, WITHOUT ROWID;
CREATE UNIQUE INDEX deleted_usage_by_hash ON deleted_usage (owner, hour, hash);
CREATE INDEX deleted_usage_by_end_user ON deleted_usage (client, external_client) WHERE client IS NOT NULL;
CREATE INDEX deleted_usage_by_hour ON deleted_usage (hour);

-- The names of the tags that the erasure of an end user removes from those totals.
ALTER TABLE erasures ADD COLUMN usage_tags TEXT;
