// Runs the spellings of sdk/tests/spellings.json through the three libraries. history.test.mjs has the encodings of
// attachments, and sdk/tests/test_spellings.py has the durations, which only Python takes as text.

import assert from "node:assert/strict";
import { mkdir, readFile, rm, writeFile } from "node:fs/promises";
import { describe, test } from "node:test";
import { readSecrets } from "../../sdk/typescript/dist/hosted/project/config.js";
import { until } from "../harness/server.mjs";
import { onNode, Project } from "./lib/project.mjs";

const TABLE = JSON.parse(await readFile(new URL("../../sdk/tests/spellings.json", import.meta.url), "utf8"));
const YEARLY = { cron: "0 0 1 1 *" };
const PAID = '{"by":"Müller"}';
const CALLBACKS = [
  ["application/json", Buffer.from(`\ufeff${PAID}`)],
  ["application/json", Buffer.from(`\ufeff${PAID}`, "utf16le")],
  ["application/json; charset=utf-16le", Buffer.from(PAID, "utf16le")],
  ["application/json; charset=macintosh", Buffer.from(PAID.replace("ü", "\x9f"), "latin1")],
  ["application/json", Buffer.from(PAID, "latin1")],
];

/** Each case has a row of the table, a caller's instruction, and a check of the result if the row is accepted. */
const CASES = [
  ...TABLE.time_zones.flatMap((row) => [
    [row, ["schedule", "s", "Go", { ...YEARLY, timeZone: row.text }], (made) => assert.equal(made.time_zone, row.zone)],
    [row, ["rule", "r", { use: { cost: 1 }, every: "day", then: "fail", time_zone: row.text }], assert.ifError],
  ]),
  ...TABLE.amounts.map((row) => [
    row,
    ["submit", "unserved", "Go", { budget: { cost: row.text } }],
    async (id, client) => assert.deepEqual((await client.task(id).usage()).budget, { cost: row.amount }),
  ]),
  ...TABLE.tag_lists.map((row) => [
    row,
    ["tasks", { tags: row.text }, 100],
    (found) => assert.ok(found.includes(row.text), row.text),
  ]),
];

describe("typed input in the libraries", { timeout: 300_000 }, () => {
  const open = onNode();

  for (const language of ["python", "typescript", "rust"]) {
    test(`${language}: zones, amounts and tags are read or rejected, beside a folder named .env`, async (t) => {
      const project = await open(t, language);
      await rm(project.home.file(".env"));
      await mkdir(project.home.file(".env"));
      for (const { text, tags } of TABLE.tag_lists)
        if (tags) await project.client.submit("unserved", { n: text }, { tags });
      const caller = await project.caller(
        CASES.map(([, instruction]) => instruction),
        { ...project.env, SHOW_MESSAGES: "1" },
      );
      assert.equal(caller.length, CASES.length);
      for (const [place, [{ text, rejected }, , check]] of CASES.entries()) {
        const result = caller[place];
        if (rejected) assert.ok(result?.message?.includes(rejected), `${text}: ${JSON.stringify(result)}`);
        else await check(result, project.client);
      }
    });

    test(`${language}: a worker reads .env and a callback's JSON as Windows saves them`, async (t) => {
      const project = await open(t, language);
      const lines = Object.entries(project.env).map(([name, value]) => `export ${name} = ${value} pasted # remark`);
      lines.push('MUSTER_WORKER_NAME="Büro #2"');
      await writeFile(project.home.file(".env"), `\ufeff${lines.join("\r\n")}`);
      await project.worker();
      const task = await project.submit([["url", "paid"], ...CALLBACKS.map(() => ["callback", "paid"])]);
      const url = await until("the callback's URL", () => project.notes(task)[0]);
      for (const [type, body] of CALLBACKS)
        assert.ok(
          (await fetch(url, { method: "POST", body, headers: { "content-type": type, "x-signature": "s" } })).ok,
        );
      assert.deepEqual(
        await task.result(),
        CALLBACKS.map(([, body]) => [[...body], "s", JSON.parse(PAID)]),
      );
      const timeline = await project.get(`/tasks/${task.id}/timeline`, project.env.MUSTER_KEY);
      assert.equal(timeline.find(({ event }) => event === "task_claimed").worker_name, "Büro #2");

      const connections = await project.get("/admin/connections", project.owner.token);
      const sockets = connections.filter(({ protocol }) => protocol === "phoenix");
      const workers = sockets.map(({ worker }) => worker);
      assert.equal(new Set(workers.map(({ process_id }) => process_id)).size, 1);
      assert.equal(workers[0].name, "Büro #2");
    });
  }

  test("TypeScript rejects a tag, an amount or a limit that JSON would lose", async (t) => {
    const { client } = await open(t, "typescript");
    const invalid = { name: "InvalidRequest" };
    const amounts = { cost: undefined, tokens: 5 };
    const asking = { budget: { tokens: 1 }, if_spent: "ask", user_budget_max: amounts };
    for (const options of [
      { tags: { org: undefined } },
      { budget: amounts },
      asking,
      { max_price: NaN },
      { delay_ms: NaN },
    ]) {
      await assert.rejects(client.submit("unserved", "Go", options), invalid);
      await assert.rejects(client.submit("unserved", "Go", { ...options, conversation: "c" }), invalid);
      await assert.rejects(client.schedule("s", "unserved", "Go", { ...options, ...YEARLY }), invalid);
    }
    const rule = { per: "org", use: { tokens: 5 }, every_ms: 1_000 };
    for (const change of [
      { use: amounts },
      { running: NaN },
      { exceptions: { a: { use: amounts } } },
      { match: "a=b" },
    ])
      await assert.rejects(client.rule("r", { ...rule, ...change }), invalid);
    await assert.rejects(client.userToken("u", { targets: ["unserved"], expiresInMs: "1h" }), invalid);
    const task = await client.submit("unserved", "Go", {
      tags: new Map([["org", "a"]]),
      budget: { tokens: 1 },
      price: undefined,
    });
    await assert.rejects(task.setBudget(amounts), invalid);
    assert.deepEqual(
      (await client.tasks()).map(({ tags }) => tags),
      [{ org: "a" }],
    );
  });

  test("TypeScript logs the server's warnings about a declaration", async (t) => {
    const { client } = await open(t, "typescript");
    const warn = t.mock.method(console, "warn", () => {});
    await client.rule("each", { per: "User", running: 1 });
    assert.match(warn.mock.calls[0].arguments[0], /^each: The rule uses the tag `User`/);
  });
});

test("a project's host skips a folder named .env, and reads only UTF-8", async (t) => {
  const { home } = await Project.empty(t);
  t.mock.method(console, "log", () => {});
  await mkdir(home.file(".env"));
  await writeFile(home.file(".env.local"), "PRICE=5 €\r\n");
  assert.deepEqual(readSecrets(home.folder), { PRICE: "5 €" });

  await writeFile(home.file(".env.local"), "PRICE=5 \x80\r\n", "latin1");
  assert.throws(() => readSecrets(home.folder), { code: "invalid_setting", message: /save it as UTF-8/ });
});
