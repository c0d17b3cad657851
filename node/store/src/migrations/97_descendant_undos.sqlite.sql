-- How many undos have been registered below a task that may have to run them all.
CREATE TABLE descendant_undos (
    task BLOB PRIMARY KEY,
    count INTEGER NOT NULL
) STRICT, WITHOUT ROWID;
