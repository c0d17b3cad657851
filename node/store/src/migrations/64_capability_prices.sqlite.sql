-- The capability's price, by which searches filter and sort: -1 if it is metered, and NULL if it is unknown.
ALTER TABLE agent_capabilities ADD COLUMN price INTEGER;
