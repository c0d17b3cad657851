// The migrations that rewrite rows. Each case puts an old shape into the store of 80a154e, which is migrated once.

import assert from "node:assert/strict";
import { after, before, test } from "node:test";
import { idAt, idIn } from "../harness/stored.mjs";
import { ReleasedStore } from "./lib/released-store.mjs";

const MIGRATED_AT = new Date("2027-01-03T00:00:00Z");
const WHOLE_ERROR = { type: "Fatal", message: "no", details: { traceback: "line 7" } };
const PUBLIC_ERROR = { type: "Fatal", message: "no", details: {} };

let store, files, other, schedule, teamTerms, failed;
const id = (record) => idIn(store, record);
const json = (value) => `'${JSON.stringify(value)}'`;
const madeId = (number) => idAt(store, 1, number);
const count = async (rows) => Number(await store.sql(`SELECT count(*) FROM ${rows}`));

/** Returns the ids that a query selects, as records. */
async function select(column, rest) {
  const ids = await store.sql(`SELECT ${store.url ? column : `lower(hex(${column}))`} FROM ${rest}`);
  const withDashes = (text) => text.replace(/^(\w{8})(\w{4})(\w{4})(\w{4})/, "$1-$2-$3-$4-");
  return ids.split("\n").map((text) => ({ id: withDashes(text) }));
}

async function mentionFiles() {
  const { turn, unheld, written, parties } = files;
  // The turn is open, and its client owns `unheld`. The task `other` has nothing to do with either file.
  [other] = await select("id", `tasks WHERE status = 'pending' AND client <> ${id(parties.client)} LIMIT 1`);
  const body = store.bytes(json({ url: unheld.url, text: written.url }));
  for (const task of [turn, other])
    await store.sql(
      `INSERT INTO task_events (task, number, name, at, body) VALUES (${id(task)}, 900, 'a', 1, ${body})`,
    );

  [schedule] = await select("id", "schedules LIMIT 1");
  const timing = { cron: { expression: "*/90 9 */2 * 1", time_zone: "UTC" } };
  const definition = json({ timing, task: { input: { url: unheld.url } } });
  await store.sql(`UPDATE schedules SET definition = ${definition}`);
  await store.sql(`UPDATE schedules SET client = ${id(parties.client)} WHERE id = ${id(schedule)}`);
}

async function failTasks() {
  const { client, provider } = files.parties;
  const [stranger] = await select("id", `agents WHERE owner <> (SELECT owner FROM agents WHERE id = ${id(client)})`);
  const [sold, recordless, exhausted, own] = await select("id", "tasks WHERE status = 'failed' AND queue IS NOT NULL");
  failed = { sold, recordless, exhausted, own, stranger };

  const tries = [
    { agent_id: stranger.id, reason: "failed" },
    { agent_id: provider.id, reason: "lease" },
  ];
  const record = { terms: { circle: "anybody" } };
  for (const [task, worker, error, queue] of [
    [sold, stranger, WHOLE_ERROR, json(record)],
    [recordless, stranger, WHOLE_ERROR, "NULL"],
    [exhausted, provider, { details: { tries, last_error: WHOLE_ERROR } }, json({ ...record, is_dead_letter: true })],
    [own, provider, WHOLE_ERROR, json(record)],
  ])
    await store.sql(`UPDATE tasks SET client = ${id(client)}, provider = ${id(worker)}, error = ${json(error)},
      client_owner = (SELECT owner FROM agents WHERE id = ${id(client)}), queue = ${queue} WHERE id = ${id(task)}`);

  // This task is still open, and its last try has failed.
  await store.sql(`UPDATE tasks SET queue = ${json(record)} WHERE id = ${id(files.turn)}`);
  await store.sql(`UPDATE work SET state = ${json({ tries, last_error: WHOLE_ERROR })} WHERE id = ${id(files.turn)}`);
}

async function saveProgress() {
  const record = { terms: { circle: "anybody" }, workers: [failed.stranger.id] };
  await store.sql(`UPDATE tasks SET queue = ${json(record)} WHERE id = ${id(other)}`);
  await store.sql(`INSERT INTO worker_checkpoints (task, seq, updated_at, state) VALUES (${id(other)}, 1, 1, '1')
    ON CONFLICT (task) DO NOTHING`);
}

/** Stores facts that only JSON documents had. */
async function storeFacts() {
  const { client, provider } = files.parties;
  const state = json({ cancellation: ["2027-01-01T00:00:00Z", {}], claim: { socket: 7 } });
  await store.sql(`UPDATE work SET phase = 'claimed', state = ${state} WHERE id = ${id(other)}`);
  await store.sql(`UPDATE agents SET visible_to = ${json([client.id])} WHERE id = ${id(provider)}`);
  await store.sql(`UPDATE negotiations SET status = 'open', client = ${id(client)}, provider = ${id(provider)},
    offers = ${json([{ agent_id: client.id }])}, ended_by = NULL, agreement = NULL`);
  await store.sql(`UPDATE teams SET body = ${json({ created_with: 9 })}`);
}

async function addWebhookRows() {
  const columns = (await store.sql(otherWebhookColumnsQuery())).split("\n").join(", ");
  for (const [number, days] of [
    [1, -1],
    [2, 1],
  ])
    await store.sql(`INSERT INTO webhooks (id, ends_at, disabled_at, ${columns})
      SELECT ${madeId(number)}, ${MIGRATED_AT.getTime() + days * 86_400_000}, NULL, ${columns} FROM webhooks LIMIT 1`);

  const data = [json({ output_omitted: false, task: files.task }), json({ test: true }), `'{"task":{"id":'`];
  for (const [number, text] of data.entries())
    await store.sql(`INSERT INTO deliveries (id, webhook, event, data, created_at, due_at)
      VALUES (${madeId(number)}, ${madeId(2)}, 'task.completed', ${text}, 1, 1)`);
}

function otherWebhookColumnsQuery() {
  const columns = store.url
    ? "(SELECT column_name AS name FROM information_schema.columns WHERE table_name = 'webhooks') c"
    : "pragma_table_info('webhooks')";
  return `SELECT name FROM ${columns} WHERE name NOT IN ('id', 'ends_at', 'disabled_at')`;
}

before(async () => {
  store = await ReleasedStore.of("80a154e");
  ({ files } = await store.unfinished());
  await mentionFiles();
  await failTasks();
  await saveProgress();
  await storeFacts();
  await addWebhookRows();

  teamTerms = await store.sql("SELECT term FROM team_terms ORDER BY term");
  await store.sql("DELETE FROM team_terms");
  await store.sql("UPDATE team_entries SET is_indexed = false");
  await store.sql("UPDATE server_parts SET answered_at = NULL");
  await store.sql(`UPDATE rule_sets SET document = ${json({ daily: { every: "day", time_zone: "EST" } })}`);
  await store.migrate({ at: MIGRATED_AT });
});
after(() => store.remove());

test("open tasks and schedules hold the files that they mention and may read", async () => {
  const holds = (holder, file, condition = "true") =>
    count(`file_holds WHERE holder = ${id(holder)} AND file = ${id(file)} AND ${condition}`);
  assert.equal(await holds(files.turn, files.unheld, "NOT is_shared"), 1);
  assert.equal(await holds(schedule, files.unheld, "is_shared"), 1);
  assert.equal(await count(`file_holds WHERE holder = ${id(other)}`), 0);
  assert.equal(await count(`file_holds WHERE file = ${id(files.unheld)}`), 2, "not for others' schedules");
});

test("a seller's traceback moves out of the error that its buyer reads", async () => {
  const column = async (name, task) => JSON.parse(await store.sql(`SELECT ${name} FROM tasks WHERE id = ${id(task)}`));
  assert.deepEqual(await column("error", failed.sold), PUBLIC_ERROR);
  assert.deepEqual(await column("error", failed.recordless), PUBLIC_ERROR);
  assert.deepEqual((await column("error", failed.exhausted)).details.last_error, PUBLIC_ERROR);
  assert.deepEqual(await column("error", failed.own), WHOLE_ERROR);

  assert.deepEqual((await column("queue", failed.sold)).private_error.error, WHOLE_ERROR);
  const jobState = JSON.parse(await store.sql(`SELECT state FROM work WHERE id = ${id(files.turn)}`));
  assert.deepEqual(jobState.last_error, PUBLIC_ERROR);
  for (const task of [failed.sold, failed.exhausted, files.turn])
    assert.equal((await column("queue", task)).private_error.seller.agent, failed.stranger.id);
});

test("a public task that has progress stays with the owner of its last worker", async () => {
  const [owner] = await select("owner", `agents WHERE id = ${id(failed.stranger)}`);
  const record = JSON.parse(await store.sql(`SELECT queue FROM tasks WHERE id = ${id(other)}`));
  assert.deepEqual(record.progress_owner, { agent: failed.stranger.id, owner: owner.id });
});

test("the facts that queries test are copied out of the documents", async () => {
  const { client, provider } = files.parties;
  const hasWorkers = 1 << 8;
  assert.equal(await count(`tasks WHERE id = ${id(other)} AND flags = ${hasWorkers}`), 1);
  assert.notEqual(await count(`task_tags WHERE task = ${id(other)}`), 0);
  assert.equal(await count(`work WHERE id = ${id(other)} AND is_cancelling AND socket = 7`), 1);
  assert.equal(await count(`work WHERE id = ${id(files.turn)} AND NOT is_cancelling AND socket IS NULL`), 1);
  assert.equal(await count(`agent_viewers WHERE agent = ${id(provider)} AND viewer = ${id(client)}`), 1);
  assert.notEqual(await count("negotiations WHERE client_has_offered AND NOT provider_has_offered"), 0);
  assert.notEqual(await count("teams WHERE create_key = 9"), 0);
});

test("a webhook loses its expiry time, and stays off if that time has passed", async () => {
  assert.equal(await count("webhooks WHERE ends_at IS NOT NULL"), 0);
  assert.equal(await count(`webhooks WHERE id = ${madeId(1)} AND disabled_at > 0`), 1);
  assert.equal(await count(`webhooks WHERE id = ${madeId(2)} AND disabled_at IS NULL`), 1);
});

test("a delivery gets the subject by which an erasure finds it", async () => {
  assert.equal(await count(`deliveries WHERE id = ${madeId(0)} AND subject = ${id(files.task)}`), 1);
  assert.equal(await count(`deliveries WHERE id = ${madeId(1)} AND subject = webhook`), 1);
  assert.equal(await count(`deliveries WHERE id = ${madeId(2)}`), 0, "a damaged one is deleted");
});

test("a team's knowledge is indexed as it would be today", async () => {
  assert.notEqual(teamTerms, "");
  assert.equal(await store.sql("SELECT term FROM team_terms ORDER BY term"), teamTerms);
});

test("every answer has a time, and no other part has one", async () => {
  const isAnswer = `part LIKE '{"type":"answer"%'`;
  assert.notEqual(await count(`server_parts WHERE ${isAnswer}`), 0);
  assert.equal(await count(`server_parts WHERE (${isAnswer}) = (answered_at IS NULL)`), 0);
});

test("schedules and rules get texts that mean today what the old ones meant", async () => {
  const lacking = (table, column, text) => count(`${table} WHERE ${column} NOT LIKE '%${text}%'`);
  assert.notEqual(await count("rule_sets"), 0);
  assert.equal(await lacking("schedules", "definition", '"0 9 1-31/2 * 1"'), 0);
  assert.equal(await lacking("rule_sets", "document", '"Etc/GMT+5"'), 0);
});
