-- The version of the handler that has declared the schema.
ALTER TABLE input_schemas ADD COLUMN handler_version bigint NOT NULL DEFAULT 0;
