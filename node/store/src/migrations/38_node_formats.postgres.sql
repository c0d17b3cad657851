-- The newest format of the store that each node knows; 0 for nodes from before this column.
ALTER TABLE clocks ADD COLUMN format bigint NOT NULL DEFAULT 0;
CREATE INDEX clocks_by_format ON clocks (format);
