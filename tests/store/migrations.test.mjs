// A migration that claims to roll must take the same short time on a store of any size, and leave older nodes able to run.

import assert from "node:assert/strict";
import { readdirSync, readFileSync } from "node:fs";
import { test } from "node:test";

const FOLDER = new URL("../../node/store/src/migrations/", import.meta.url);
/** The last migrations of the store and of the analytics database that were written before this check. */
const LAST_UNCHECKED = { store: 57, figures: 2 };

const CONSTANT = String.raw`(-?[\d.]+|true|false|x?'')`;
const PLAIN_COLUMN = new RegExp(
  String.raw`^ALTER TABLE (\w+) ADD COLUMN \w+ (?!\w*serial)\w+( precision)?(( NOT NULL)? DEFAULT ${CONSTANT})?$`,
  "i",
);

/** Notes in `meta` that the store is in use, which reads at most two rows. */
const MARKS_USED_STORE =
  /^INSERT INTO meta \(key, value\) SELECT '', x?'' WHERE EXISTS \(SELECT 1 FROM agents LIMIT 1 OFFSET 1\)$/;

/** Splits SQL into statements on one line each, without comments and the contents of strings and function bodies. */
function statementsOf(sql) {
  const bare = sql.replace(/--[^\n]*|'(?:[^']|'')*'|\$\$.*?\$\$/gs, (text) => (text.startsWith("--") ? "" : "''"));
  const statements = bare
    .replace(/\s+/g, " ")
    .replace(/(CREATE TRIGGER [^;]*?) BEGIN .*?; END/g, "$1")
    .split(";");
  return statements.map((statement) => statement.trim()).filter(Boolean);
}

/** Returns what is wrong with a migration. Any statement that is not known to be safe is reported. */
function problemsOf(sql) {
  const [created, locked, problems] = [new Set(), new Set(), []];
  for (const statement of statementsOf(sql)) {
    if (MARKS_USED_STORE.test(statement)) continue;

    const newTable = /^CREATE TABLE (\w+) \((?!.*\bSELECT\b)/i.exec(statement);
    const changed = PLAIN_COLUMN.exec(statement) ?? /^CREATE TRIGGER .*? ON (\w+)/.exec(statement);
    const filled = /^(?:CREATE (?:UNIQUE )?INDEX \w+ ON|INSERT INTO) (\w+)(?!.*\bSELECT\b)/i.exec(statement);
    if (newTable) created.add(newTable[1]);
    else if (changed) locked.add(changed[1]);
    else if (!created.has(filled?.[1]) && !/^CREATE (FUNCTION|SEQUENCE) /.test(statement))
      problems.push(`This may block traffic or break the previous release: ${statement}`);
    for (const [, table, action] of statement.matchAll(
      /REFERENCES (\w+)(?: ?\(.*?\))?( ON DELETE (?:CASCADE|SET NULL))?/gi,
    )) {
      locked.add(table);
      if (!created.has(table) && !action) problems.push(`The previous release could not delete from ${table}.`);
    }
  }
  const existing = [...locked].filter((table) => !created.has(table));
  // One table would stay locked while the migration waits for the next.
  if (existing.length > 1) problems.push(`Use a separate migration for each of ${existing.join(", ")}.`);
  return problems;
}

test("rolling migrations only add, and read no existing table", () => {
  const isNew = (name) => Number(/\d+/.exec(name)) > LAST_UNCHECKED[name.startsWith("figures") ? "figures" : "store"];
  const list = readFileSync(new URL("list.rs", FOLDER), "utf8");
  const isStopping = (name) => list.includes(`stopping!("${name.split(".")[0]}"`);
  const names = readdirSync(FOLDER).filter((name) => name.endsWith(".sql") && isNew(name) && !isStopping(name));
  assert.notEqual(names.length, 0);
  for (const name of names) {
    const problems = problemsOf(readFileSync(new URL(name, FOLDER), "utf8"));
    assert.deepEqual(problems, [], `${name}: ${problems.join("\n")}`);
  }
});

test("the check reports each kind of unsafe statement", () => {
  for (const sql of [
    "CREATE INDEX a ON tasks (status)",
    "CREATE TABLE a (id uuid); INSERT INTO a SELECT id FROM tasks",
    "CREATE TABLE a (id) AS SELECT id FROM tasks",
    "CREATE TABLE a (task uuid REFERENCES tasks (id))",
    "UPDATE tasks SET input = ';'",
    "DO $$ BEGIN DELETE FROM tasks; END $$",
    "ALTER TABLE tasks ADD COLUMN a uuid DEFAULT gen_random_uuid()",
    "ALTER TABLE tasks ADD COLUMN a bigserial",
    "ALTER TABLE tasks ADD COLUMN a bigint NOT NULL",
    "ALTER TABLE tasks ADD COLUMN a bigint CHECK (a > 0)",
    "ALTER TABLE tasks ALTER COLUMN input TYPE text",
    "ALTER TABLE tasks RENAME COLUMN input TO a",
    "ALTER TABLE tasks ADD COLUMN a text; ALTER TABLE work ADD COLUMN a text",
    "DROP INDEX tasks_by_capability",
  ])
    assert.equal(problemsOf(sql).length, 1, sql);
});
