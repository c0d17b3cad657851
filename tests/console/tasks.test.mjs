// The console's task list and the bars of a task's timeline, checked in the HTML that the node renders.

import assert from "node:assert/strict";
import { describe, test } from "node:test";
import { cookieOf, list } from "../harness/admin.mjs";
import { onQueues } from "../harness/queues.mjs";
import { commit, logLine, record } from "../harness/step-records.mjs";
import { idIn, query, urlOf } from "../harness/stored.mjs";

const captures = (html, pattern) => [...html.matchAll(pattern)].map((match) => match[1]);
const listed = (html) => captures(html, /class="subject"><a href="\/console\/tasks\/([^"]*)"/g);
const nextPage = (html) => /rel="next" href="[^?]*([^"]*)"/.exec(html)?.[1].replaceAll("&amp;", "&");
const rowOf = (html, text) => captures(html, /<li>(.*?)<\/li>/gs).find((row) => row.includes(text));
const phases = (row) => [...new Set(captures(row, /<rect data-phase="(\w+)"/g))].join(" ");

describe("tasks in the console", () => {
  const world = onQueues(["limits.log_lines_per_task_max=2"]);

  async function page({ token }, address) {
    const headers = { cookie: await cookieOf(world.server, token) };
    const { status, text } = await world.server.request("GET", `/console/${address}`, { headers });
    assert.equal(status, 200, `${address}\n${world.server.logs}`);
    return text;
  }

  /** Creates a running task. `addChild` submits a child task for it. */
  async function runningParent() {
    const fleet = await world.fleet();
    const [worker, parent] = [await fleet.agent(), await fleet.give()];
    await fleet.ok(worker, `POST /${parent.id}/claim`);
    const addChild = (more) =>
      fleet.ok(worker, "POST", { capability: fleet.capability, parent_task_id: parent.id, ...more });
    return { fleet, worker, parent, addChild };
  }

  test("a full log says that earlier lines may be missing", async () => {
    const fleet = await world.fleet();
    const [worker, task] = [await fleet.agent(), await fleet.give()];
    const { attempt } = await fleet.ok(worker, `POST /${task.id}/claim`);
    for (const [text, isFull] of [
      ["first", false],
      ["second", true],
    ]) {
      await fleet.ok(worker, `POST /${task.id}/renew`, { attempt, logs: [logLine(text)] });
      assert.equal((await page(fleet.owner, `tasks/${task.id}`)).includes("Only the newest lines"), isFull);
    }
  });

  test("the bar of a child task shows its waits and its outcome", async () => {
    const { fleet, worker, parent, addChild } = await runningParent();
    const claim = ["POST /claim"];
    const fail = (more) => ["PUT /fail", { error: "no", ...more }];
    const cases = {
      queued: [],
      "queued working": [claim],
      "queued completed": [claim, ["PUT /complete"]],
      "queued failed": [claim, fail({ retry: false })],
      "queued cancelled": [["POST /cancel"]],
      "queued backoff failed": [claim, fail({ retry: true, retry_in_ms: 600_000 })],
      "queued waiting working": [
        claim,
        ["POST /release", { questions: [{ id: "q", kind: "approval", prompt: "OK?" }] }],
      ],
    };
    const ids = [];
    for (const requests of Object.values(cases)) {
      const { id } = await addChild();
      for (const [route, body] of requests) await fleet.ok(worker, route.replace("/", `/${id}/`), body);
      ids.push(id);
    }
    const html = await page(fleet.owner, `tasks/${parent.id}`);
    assert.deepEqual(
      ids.map((id) => phases(rowOf(html, id))),
      Object.keys(cases),
    );
  });

  test("the bar of a step shows its status, on an axis with round times", async () => {
    const fleet = await world.fleet();
    const [worker, task] = [await fleet.worker({ records: {} }), await fleet.give()];
    const hour = { ms: 3_600_000, ended_ms: Date.parse(task.created_at) + 3_600_000 };
    const error = { type: "Declined", message: "no" };
    const cases = [
      ["completed", {}],
      ["failed", { status: "failed", error }],
      ["failed", { status: "caught", error }],
      ["cancelled", { status: "withdrawn" }],
      ["working", { status: "running", order: undefined }],
      ["waiting completed", { kind: "sleep" }],
      ["waiting", { kind: "event", status: "waiting", order: undefined }],
    ];
    const records = cases.map(([, more], n) => record(n + 1, `case-${n}`, { ...hour, ms: hour.ms / 2, ...more }));
    await commit(worker, await worker.next(), records);
    const html = await page(fleet.owner, `tasks/${task.id}`);
    assert.deepEqual(
      records.map(({ name }) => phases(rowOf(html, name))),
      cases.map(([expected]) => expected),
    );
    assert.deepEqual(captures(html, /<text [^>]*>([^<]*)/g), ["0", "15 min", "30 min", "45 min", "60 min"]);
    assert.match(rowOf(html, "case-0"), /x="500" width="500"/);
  });

  test("the list omits child tasks, but filters, searches and the API include them", async () => {
    const { fleet, parent, addChild } = await runningParent();
    const [first, second] = [await addChild(), await addChild()];
    const all = [second.id, first.id, parent.id];
    const expected = Object.entries({
      "tasks?children=show": all,
      "tasks?status=open": all,
      [`tasks?capability=${fleet.capability}`]: all,
      "tasks?created_after=1h": all,
      [`search?q=${first.id}`]: [first.id],
      [`tasks?parent=${parent.id}`]: [second.id, first.id],
      "": [parent.id],
      tasks: [parent.id],
      "tasks?q=+&status=": [parent.id],
    });
    for (const [address, ids] of expected) assert.deepEqual(listed(await page(fleet.owner, address)), ids, address);
    for (const filter of ["children=show", `parent=${parent.id}`]) {
      const next = nextPage(await page(fleet.owner, `tasks?${filter}&limit=1`));
      assert.deepEqual(listed(await page(fleet.owner, `tasks${next}`)), [first.id], next);
    }
    const rows = await list(world.server, fleet.owner, "tasks");
    assert.deepEqual(
      rows.map((row) => row.parent_task_id),
      [parent.id, parent.id, null],
    );
  });

  test("the owner of a hired agent sees the child task that the agent works on, and no other child", async () => {
    const { parent, addChild } = await runningParent();
    const hired = await world.fleet();
    const child = await addChild({ capability: hired.capability, provider_agent_id: (await hired.agent()).id });
    await addChild();
    for (const address of ["tasks", `tasks?parent=${parent.id}`])
      assert.deepEqual(listed(await page(hired.owner, address)), [child.id]);
  });

  test("a page skips up to 25,000 child tasks, and the next page continues from there", async () => {
    const { server } = world;
    const { fleet, parent } = await runningParent();
    // These ids sort after every real id, so the children are the newest tasks.
    const id = urlOf(server) ? "('7f' || lpad(n::text, 30, '0'))::uuid" : "CAST(printf('%016d', n) AS BLOB)";
    const addChildren = (from, to) =>
      query(
        server,
        `INSERT INTO tasks (id, parent, status, client, client_owner, provider, capability, input, created_at, updated_at)
        WITH RECURSIVE numbers (n) AS (SELECT ${from} UNION ALL SELECT n + 1 FROM numbers WHERE n < ${to})
        SELECT ${id}, id, 'completed', client, client_owner, provider, capability, input, created_at, updated_at
        FROM tasks CROSS JOIN numbers WHERE id = ${idIn(server, parent)}`,
      );
    const viewers = [fleet.owner, { token: server.adminToken }];
    await addChildren(1, 25_000);
    for (const viewer of viewers) assert.deepEqual(listed(await page(viewer, "tasks")), [parent.id]);
    await addChildren(25_001, 25_001);
    for (const viewer of viewers) {
      const html = await page(viewer, "tasks");
      assert.match(html, /contains only child tasks/);
      assert.equal(listed(await page(viewer, `tasks${nextPage(html)}`))[0], parent.id);
    }
  });
});
