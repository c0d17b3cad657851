-- The named tokens of the people who run the server. The table is small, so only `hash` needs an index.
CREATE TABLE staff_tokens (
    id uuid PRIMARY KEY,
    hash bytea NOT NULL,
    name text NOT NULL,
    role text NOT NULL,
    created_at bigint NOT NULL,
    expires_at bigint NOT NULL,
    revoked_at bigint
);

CREATE UNIQUE INDEX staff_tokens_by_hash ON staff_tokens (hash);
