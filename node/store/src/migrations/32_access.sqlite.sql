-- The token that issued an app key; unknown for older keys.
ALTER TABLE app_keys ADD COLUMN made_by BLOB;
CREATE INDEX app_keys_by_maker ON app_keys (made_by) WHERE made_by IS NOT NULL;

ALTER TABLE users ADD COLUMN suspended_at INTEGER;
CREATE INDEX users_suspended ON users (suspended_at) WHERE suspended_at IS NOT NULL;
-- Set while an agent is suspended with its owner: the status to return to.
ALTER TABLE agents ADD COLUMN status_before TEXT;

-- Narrows needs_credential to the credentials of the class's owner.
ALTER TABLE hosted_classes ADD COLUMN owner_only INTEGER NOT NULL DEFAULT 0;
-- The access rule that a transferred class keeps for its former owner's data: 0 anyone, 1 credential, 2 owner.
ALTER TABLE hosted_classes ADD COLUMN access_min INTEGER NOT NULL DEFAULT 0;
