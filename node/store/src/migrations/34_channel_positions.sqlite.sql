-- Where subscriptions stopped when the server closed their connection.
CREATE TABLE app_positions (
    key BLOB NOT NULL,
    connection BLOB NOT NULL,
    seq INTEGER NOT NULL,
    ends_at INTEGER NOT NULL,
    PRIMARY KEY (key, connection)
) STRICT, WITHOUT ROWID;
CREATE INDEX app_positions_by_end ON app_positions (ends_at);

-- The last seq of each purged channel, from which it continues if it is used again.
CREATE TABLE app_purged_channels (
    id BLOB PRIMARY KEY,
    app BLOB NOT NULL,
    last_seq INTEGER NOT NULL
) STRICT, WITHOUT ROWID;
CREATE INDEX app_purged_channels_by_app ON app_purged_channels (app);

-- Removed apps whose rows in app_purged_channels are still to be deleted.
CREATE TABLE removed_apps (
    id BLOB PRIMARY KEY
) STRICT, WITHOUT ROWID;
