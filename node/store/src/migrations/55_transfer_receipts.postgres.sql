-- The executed transfers of payment channels, by which a repeated request is recognised. Keys and requests are hashed.
-- The cascade is for an older node, which deletes a channel without knowing this table.
CREATE TABLE transfer_receipts (
    channel uuid NOT NULL REFERENCES payment_channels (id) ON DELETE CASCADE,
    nonce bigint NOT NULL,
    amount bigint NOT NULL,
    key uuid,
    proposal uuid NOT NULL,
    acknowledgement uuid NOT NULL,
    at bigint NOT NULL,
    PRIMARY KEY (channel, nonce)
);
CREATE UNIQUE INDEX transfer_receipts_by_key ON transfer_receipts (channel, key) WHERE key IS NOT NULL;
