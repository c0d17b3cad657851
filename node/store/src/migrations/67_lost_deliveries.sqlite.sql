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
