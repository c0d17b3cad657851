-- The prices that count against the budget of each task with a limit on `@paid`, in millionths. A task and its retries form a
-- family. All rows of a family have the same amount, so that any of its tasks can be deleted.
CREATE TABLE paid_budgets (
    task uuid PRIMARY KEY,
    family uuid NOT NULL,
    owner uuid NOT NULL,
    amount bigint NOT NULL
);
CREATE INDEX paid_budgets_by_family ON paid_budgets (family);

-- The agreements whose price is held or was paid. A row outlasts its task, so that deleting a task frees no agreement.
CREATE TABLE used_agreements (
    agreement uuid PRIMARY KEY REFERENCES agreements (id) ON DELETE CASCADE
);
