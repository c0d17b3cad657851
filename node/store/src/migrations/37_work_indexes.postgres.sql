-- When its statistics show an empty queue, PostgreSQL takes all indexes for equally cheap, and may read a whole one to
-- match its second or third column. These conditions always hold, but leave an index only to queries on its first column.
DROP INDEX work_by_turn, work_by_party, work_by_owner;
CREATE INDEX work_by_turn ON work (lane, turn, id) WHERE lane IS NOT NULL;
CREATE INDEX work_by_party ON work (party, priority, turn) WHERE party IS NOT NULL AND turn IS NOT NULL;
CREATE INDEX work_by_owner ON work (owner, lane) WHERE owner IS NOT NULL;
