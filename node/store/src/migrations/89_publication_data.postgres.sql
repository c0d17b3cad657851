-- A hash of the published data, so that a repeated key with other data can be rejected.
ALTER TABLE app_message_keys ADD COLUMN data_fingerprint bigint;
