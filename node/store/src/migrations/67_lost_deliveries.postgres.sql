-- Deliveries that were dropped, until they are added to the totals of their `target`, which is a webhook or an app.
CREATE TABLE lost_deliveries (
    id uuid PRIMARY KEY,
    target uuid NOT NULL,
    at bigint NOT NULL
);

-- `lost_first_at` and `lost_last_at` are the times of lost events. `lost_at` is when the latest loss was recorded.
ALTER TABLE webhooks ADD COLUMN lost_count bigint;
ALTER TABLE webhooks ADD COLUMN lost_first_at bigint;
ALTER TABLE webhooks ADD COLUMN lost_last_at bigint;
ALTER TABLE webhooks ADD COLUMN lost_at bigint;
