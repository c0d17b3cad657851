-- Deliveries that were dropped, until they are added to the totals of their `target`, which is a webhook or an app.
CREATE TABLE lost_deliveries (
    id BLOB PRIMARY KEY,
    target BLOB NOT NULL,
    at INTEGER NOT NULL
) STRICT, WITHOUT ROWID;

-- `lost_first_at` and `lost_last_at` are the times of lost events. `lost_at` is when the latest loss was recorded.
ALTER TABLE webhooks ADD COLUMN lost_count INTEGER;
ALTER TABLE webhooks ADD COLUMN lost_first_at INTEGER;
ALTER TABLE webhooks ADD COLUMN lost_last_at INTEGER;
ALTER TABLE webhooks ADD COLUMN lost_at INTEGER;
ALTER TABLE apps ADD COLUMN lost_at INTEGER;
CREATE INDEX webhooks_by_loss ON webhooks (lost_at) WHERE lost_at IS NOT NULL;
CREATE INDEX apps_by_loss ON apps (lost_at) WHERE lost_at IS NOT NULL;

-- A webhook does not expire with its credential. One that has already expired must not start to send again.
UPDATE webhooks SET ends_at = NULL WHERE ends_at > unixepoch() * 1000;
UPDATE webhooks SET disabled_at = ends_at WHERE ends_at IS NOT NULL;
