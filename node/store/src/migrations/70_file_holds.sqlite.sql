-- The tasks, schedules and messages that keep a file without attaching it. Like a row of `task_files`, a row counts until
-- `stored_by` even if there is no such holder. `is_shared` says whether the holder's recipient may read the file.
-- `class` and `instance` are set if the holder is an instance of a hosted agent.
CREATE TABLE file_holds (
    holder BLOB NOT NULL,
    file BLOB NOT NULL,
    is_shared INTEGER NOT NULL,
    stored_by INTEGER NOT NULL,
    class TEXT,
    instance TEXT,
    PRIMARY KEY (holder, file)
) STRICT, WITHOUT ROWID;
CREATE INDEX file_holds_by_file ON file_holds (file);

-- The cleanups of erased tasks. Their content is erased once they have completed.
CREATE TABLE orphaned_cleanups (
    task BLOB NOT NULL PRIMARY KEY
) STRICT, WITHOUT ROWID;

-- A store that is in use has references without holds. See tables::files::older_references.
-- Even a new store has one agent, which an earlier migration has added.
INSERT INTO meta (key, value) SELECT 'unheld_references', x'' WHERE EXISTS (SELECT 1 FROM agents LIMIT 1 OFFSET 1);
