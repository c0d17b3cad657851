-- muster-protocol, tasks::schedules::schedule::Schedule. `owner` is a hash of `client` and `external_client`.
CREATE TABLE schedules (
    id BLOB NOT NULL PRIMARY KEY,
    owner BLOB NOT NULL,
    client BLOB NOT NULL,
    external_client TEXT,
    name TEXT NOT NULL,
    conversation BLOB,
    next_at INTEGER,
    is_paused INTEGER NOT NULL,
    last_task BLOB,
    due_at INTEGER,
    version INTEGER NOT NULL,
    updated_at INTEGER NOT NULL,
    runs TEXT NOT NULL,
    definition TEXT NOT NULL
) STRICT;
CREATE INDEX schedules_by_due ON schedules (due_at, client) WHERE due_at IS NOT NULL;
CREATE INDEX schedules_by_owner ON schedules (owner, id);
CREATE INDEX schedules_by_client ON schedules (client, id);
CREATE INDEX schedules_by_conversation ON schedules (conversation) WHERE conversation IS NOT NULL;

CREATE TRIGGER count_schedules_added AFTER INSERT ON schedules
BEGIN
    INSERT INTO row_counts VALUES ('schedules', new.client, 1)
    ON CONFLICT (kind, owner) DO UPDATE SET total = total + 1;
END;
CREATE TRIGGER count_schedules_removed AFTER DELETE ON schedules
BEGIN
    UPDATE row_counts SET total = total - 1 WHERE kind = 'schedules' AND owner = old.client;
    DELETE FROM row_counts WHERE kind = 'schedules' AND owner = old.client AND total <= 0;
END;
