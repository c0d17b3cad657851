// What a task costs PostgreSQL, by its own log and statistics.

import assert from "node:assert/strict";
import { randomUUID } from "node:crypto";
import { readFileSync, statSync } from "node:fs";
import { after, before, describe, test } from "node:test";
import { inBatches } from "../harness/hosted-load.mjs";
import { startOnOwnPostgres } from "../harness/own-postgres.mjs";
import { Fleet } from "../harness/queues.mjs";
import { Rules } from "../harness/rules.mjs";
import { sleep, until } from "../harness/server.mjs";
import { sized } from "../harness/size.mjs";

/** Longer than a node remembers a credential or a queue's length. */
const COLD_MS = 1_070;
const SAMPLES_MAX = 60;
/** One test has a batch wait for a lock, and the node must not give up before that test does. */
const PATIENT = ["limits.store_statement_timeout_ms=60000", "limits.store_call_timeout_ms=120000"];

describe("a task on PostgreSQL", () => {
  let postgres, server, open, stop;
  before(async () => {
    ({ postgres, server, open, stop } = await startOnOwnPostgres("task-cost", ["log_statement = 'all'"], PATIENT));
  });
  after(() => stop());

  async function answer(claim, line) {
    await line.say("stream_chunk", claim, { content: "hello", idempotency_key: "1" });
    await line.say("complete", claim, { output: "done" });
  }

  async function submitAndRead(fleet) {
    // Every library gives each task a random key.
    const task = await fleet.give({ input: { text: "hi" }, key: randomUUID() });
    const { text } = await fleet.ask(fleet.client, `GET /${task.id}/stream`, undefined, {
      headers: { accept: "text/event-stream" },
    });
    assert.match(text, /"hello"[^]*stream\.done/);
  }

  /** Every statement that the node sends meanwhile, with BEGIN and COMMIT. */
  async function statementsDuring(act) {
    const from = statSync(postgres.log).size;
    await act();
    const log = readFileSync(postgres.log).subarray(from).toString().replaceAll("\n\t", " ");
    return [...log.matchAll(/LOG: +(?:statement|execute [^:]+): (.*)/g)].map(([, statement]) => statement);
  }

  test("alone, takes at most 3 commits, 15 statements and one read of its input", async (t) => {
    const fleet = await Fleet.make(server, open);
    await new Rules(fleet).set("one that does not match", { match: { org: "acme" }, running: 1 });
    await fleet.worker({ does: answer });
    await submitAndRead(fleet);
    // The node's periodic jobs only add statements, so the shortest list is the task's own.
    const commitsOf = (statements) => statements.filter((statement) => statement === "COMMIT").length;
    const isWithin = (statements) => statements.length <= 15 && commitsOf(statements) <= 3;
    const samples = [];
    while (samples.length < SAMPLES_MAX && !samples.some(isWithin)) {
      await sleep(COLD_MS);
      samples.push(await statementsDuring(() => submitAndRead(fleet)));
    }
    const [statements] = samples.sort((a, b) => a.length - b.length);
    const shown = statements.map((statement) => statement.slice(0, 120)).join("\n");
    const inputReads = statements.filter((statement) => /^SELECT .*[ ,]input[ ,]/.test(statement));
    t.diagnostic(`${statements.length} statements, ${commitsOf(statements)} commits`);
    assert.ok(commitsOf(statements) > 0, "the log was read");
    assert.ok(isWithin(statements), shown);
    assert.ok(inputReads.length <= 1, shown);
  });

  test("is accepted while a batch waits for another task's lock", async () => {
    const fleet = await Fleet.make(server, open);
    const worker = await fleet.worker();
    const locked = await fleet.give();
    const claim = await worker.next();
    const backends = (condition) =>
      postgres.query(`SELECT pid FROM pg_stat_activity WHERE ${condition}`).then(([row]) => row?.[0]);
    const holding = assert.rejects(
      postgres.query(`SELECT FROM tasks WHERE id = '${locked.id}' FOR UPDATE; SELECT pg_sleep(60)`, 60_000),
    );
    const pid = await until("the lock is held", () => backends("wait_event = 'PgSleep'"));
    const completing = worker.say("complete", claim);
    const waiting = "wait_event_type = 'Lock' AND now() - query_start > '300 ms'";
    await until("the batch waits", () => backends(waiting));
    assert.equal(await Promise.race([fleet.give().then(() => "accepted"), completing]), "accepted");
    await postgres.query(`SELECT pg_cancel_backend(${pid})`);
    await Promise.all([holding, completing]);
  });

  test("is neither written nor locked while it waits for a person", async () => {
    const [fleet, count] = [await Fleet.make(server, open), sized(300, 10_000)];
    const park = (claim, line) => line.say("release", claim, { questions: [{ id: "q", kind: "approval" }] });
    await fleet.worker({
      slots: 50,
      keeps: false,
      does: (claim, line) => (claim.task.input.asks ? park : answer)(claim, line),
    });
    await inBatches(count, () => fleet.give({ input: { asks: true } }));
    // Writing a row changes its xmin, and locking it its xmax.
    const versions = () =>
      postgres.query(
        "SELECT count(*), md5(string_agg(concat(w.xmin, w.xmax, t.xmin, t.xmax), '' ORDER BY id)) FROM work w JOIN tasks t USING (id) WHERE phase = 'parked'",
      );
    await until("all are parked and their streams written", async () => {
      const [earlier, later] = [await versions(), await sleep(1_000).then(versions)];
      return Number(later[0][0]) === count && `${earlier}` === `${later}`;
    });
    const parked = await versions();
    await inBatches(20, () => submitAndRead(fleet));
    await sleep(sized(3_000, 65_000));
    assert.deepEqual(await versions(), parked);
  });

  test("is counted at once, and seldom in its worker's own row", async () => {
    const fleet = await Fleet.make(server, open);
    const { agent } = await fleet.worker({ does: answer });
    await postgres.query(`UPDATE agents SET tasks_completed = 5000, reputation = 5 WHERE id = '${agent.id}'`);
    const statements = await statementsDuring(() => inBatches(20, () => submitAndRead(fleet)));
    assert.deepEqual(
      statements.filter((statement) => statement.includes("UPDATE agents SET tasks_completed")),
      [],
    );
    const shown = await server.ok("GET", `/api/v1/agents/${agent.id}`, { key: agent.key });
    assert.equal(shown.tasks_completed, 5_020);
  });
});
