-- The usage of deleted tasks, as hourly totals.
CREATE TABLE deleted_usage (
    owner uuid NOT NULL,
    hour bigint NOT NULL,
    id uuid NOT NULL,
    -- A hash of the meter and the labels. An erasure removes it together with the end user.
    hash uuid,
    amount bigint NOT NULL,
    meter text NOT NULL,
    last_at bigint NOT NULL,
    capability text,
    client uuid,
    external_client text,
    conversation uuid,
    tags bytea NOT NULL,
    PRIMARY KEY (owner, hour, id)
);
CREATE UNIQUE INDEX deleted_usage_by_hash ON deleted_usage (owner, hour, hash);
CREATE INDEX deleted_usage_by_end_user ON deleted_usage (client, external_client) WHERE client IS NOT NULL;
CREATE INDEX deleted_usage_by_hour ON deleted_usage (hour);

-- The names of the tags that the erasure of an end user removes from those totals.
ALTER TABLE erasures ADD COLUMN usage_tags bytea;
