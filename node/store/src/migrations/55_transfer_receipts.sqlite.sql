-- The executed transfers of payment channels, by which a repeated request is recognised. Keys and requests are hashed.
-- The cascade is for an older node, which deletes a channel without knowing this table.
CREATE TABLE transfer_receipts (
    channel BLOB NOT NULL REFERENCES payment_channels (id) ON DELETE CASCADE,
    nonce INTEGER NOT NULL,
    amount INTEGER NOT NULL,
    key BLOB,
    proposal BLOB NOT NULL,
    acknowledgement BLOB NOT NULL,
    at INTEGER NOT NULL,
    PRIMARY KEY (channel, nonce)
) STRICT;
CREATE UNIQUE INDEX transfer_receipts_by_key ON transfer_receipts (channel, key) WHERE key IS NOT NULL;
