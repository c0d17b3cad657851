-- The prices that count against the budget of each task with a limit on `@paid`, in millionths. A task and its retries form a
-- family. All rows of a family have the same amount, so that any of its tasks can be deleted.
CREATE TABLE paid_budgets (
    task BLOB PRIMARY KEY,
    family BLOB NOT NULL,
    owner BLOB NOT NULL,
    amount INTEGER NOT NULL
) STRICT, WITHOUT ROWID;
CREATE INDEX paid_budgets_by_family ON paid_budgets (family);

-- The agreements whose price is held or was paid. A row outlasts its task, so that deleting a task frees no agreement.
CREATE TABLE used_agreements (
    agreement BLOB PRIMARY KEY REFERENCES agreements (id) ON DELETE CASCADE
) STRICT, WITHOUT ROWID;
