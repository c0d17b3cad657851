-- Where subscriptions stopped when the server closed their connection.
CREATE TABLE app_positions (
    key bytea NOT NULL,
    connection bytea NOT NULL,
    seq bigint NOT NULL,
    ends_at bigint NOT NULL,
    PRIMARY KEY (key, connection)
);
CREATE INDEX app_positions_by_end ON app_positions (ends_at);

-- The last seq of each purged channel, from which it continues if it is used again.
CREATE TABLE app_purged_channels (
    id uuid PRIMARY KEY,
    app uuid NOT NULL,
    last_seq bigint NOT NULL
);
CREATE INDEX app_purged_channels_by_app ON app_purged_channels (app);

-- Removed apps whose rows in app_purged_channels are still to be deleted.
CREATE TABLE removed_apps (
    id uuid PRIMARY KEY
);
