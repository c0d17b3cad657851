// The queue's statements beside the dead rows that an open transaction keeps, by the plans that PostgreSQL logs.

import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { once } from "node:events";
import { readFileSync, statSync } from "node:fs";
import { after, before, describe, test } from "node:test";
import { inBatches } from "../harness/hosted-load.mjs";
import { startOnOwnPostgres } from "../harness/own-postgres.mjs";
import { Fleet } from "../harness/queues.mjs";
import { sleep, until } from "../harness/server.mjs";

const DEAD_ROWS = 40_000;
/** Above what a batch needs for its own rows, and below any whole index of the dead ones. */
const PAGES_MAX = 100;
const TASKS = 24;
/** The statements of batches and polls. Other periodic jobs, such as the one for stalled tasks, do read dead rows. */
const OF_QUEUE =
  /write0|octet_length\(input\).* FOR NO KEY|FROM work w WHERE (lane|id) |'claimed' GROUP BY|min\(turn\)|wanted\.value/;
const LOG_PLANS = [
  "log_min_duration = 0",
  "log_analyze = on",
  "log_buffers = on",
  "log_timing = off",
  "log_format = json",
];

const scansOf = (plan) =>
  [plan, ...(plan.Plans ?? []).flatMap(scansOf)].filter(
    (node) => node["Relation Name"] && node["Node Type"].endsWith("Scan"),
  );
const pagesOf = (scan) => (scan["Shared Hit Blocks"] + scan["Shared Read Blocks"]) / scan["Actual Loops"];

describe("a queue whose statistics show it empty", () => {
  let postgres, server, open, stop;
  before(async () => {
    const settings = [
      "session_preload_libraries = auto_explain",
      ...LOG_PLANS.map((setting) => `auto_explain.${setting}`),
    ];
    ({ postgres, server, open, stop } = await startOnOwnPostgres("queue-plans", settings));
  });
  after(() => stop());

  async function openTransaction() {
    const session = spawn(postgres.psql, ["-qAt", postgres.url], { stdio: ["pipe", "pipe", "inherit"] });
    open.push(() => session.stdin.end());
    session.stdin.write("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT txid_current();\n");
    await once(session.stdout, "data");
  }

  /** Leaves the rows of another owner's tasks, which have all ended. */
  async function addDeadRows() {
    await (await Fleet.make(server, open)).give();
    const id = "lpad(to_hex(n), 32, '0')::uuid";
    const columns = "status, client, provider, capability, input, created_at, updated_at, queue";
    await postgres.query(
      `INSERT INTO tasks (id, ${columns}) SELECT ${id}, ${columns} FROM tasks, generate_series(1, ${DEAD_ROWS}) n;
      INSERT INTO work (id, lane, owner, party, priority, phase, available_at, turn, state)
        SELECT ${id}, lane, owner, party, priority, phase, available_at, n, '' FROM work, generate_series(1, ${DEAD_ROWS}) n;
      UPDATE tasks SET status = 'completed'; DELETE FROM work`,
      120_000,
    );
    await postgres.query("VACUUM ANALYZE", 120_000);
  }

  function statementsSince(offset) {
    const log = readFileSync(postgres.log).subarray(offset).toString();
    return [...log.matchAll(/plan:\n(\t\{\n[^]*?\n\t\})/g)].map(([, json]) => JSON.parse(json));
  }

  test("claims and ends tasks without reading the dead rows of others", async () => {
    await openTransaction();
    await addDeadRows();
    const offset = statSync(postgres.log).size;
    const fleet = await Fleet.make(server, open);
    await inBatches(TASKS, () => fleet.give());
    const byRequest = await fleet.agent();
    for (let count = 0; count < 2; count += 1) await fleet.ok(byRequest, "POST /claim", {});
    let ended = 0;
    await fleet.worker({ slots: 4, does: (claim, line) => line.say("complete", claim).then(() => (ended += 1)) });
    await until("the other tasks have ended", () => ended === TASKS - 2);
    const pollsLanes = (statement) => /wanted\.value.*min\(turn\)/.test(statement["Query Text"]);
    const hasPolled = () => sleep(250).then(() => statementsSince(offset).some(pollsLanes));
    await until("the node has polled", hasPolled, 60_000);

    const ofQueue = statementsSince(offset).filter((statement) => OF_QUEUE.test(statement["Query Text"]));
    assert.ok(
      ofQueue.some((statement) => statement["Query Text"].includes("UPDATE work SET lane = x.c2")),
      "a batch claimed several tasks",
    );
    const costly = ofQueue.flatMap((statement) =>
      scansOf(statement.Plan)
        .filter((scan) => pagesOf(scan) > PAGES_MAX)
        .map((scan) => `${scan["Index Name"] ?? scan["Relation Name"]}: …${statement["Query Text"].slice(-120)}`),
    );
    assert.deepEqual([...new Set(costly)], []);
  });
});
