// Runs the spellings of sdk/tests/spellings.json, and other typed input, against REST, the commands and the console.

import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { mkdir, readFile } from "node:fs/promises";
import { before, describe, test } from "node:test";
import { cookieOf, submit } from "../harness/admin.mjs";
import { muster, scratch } from "../harness/cli.mjs";
import { Files } from "../harness/files.mjs";
import { onQueues } from "../harness/queues.mjs";
import { Rules } from "../harness/rules.mjs";
import { Schedules } from "../harness/schedules.mjs";
import { binary } from "../harness/server.mjs";

const TABLE = JSON.parse(await readFile(new URL("../../sdk/tests/spellings.json", import.meta.url), "utf8"));
const DAILY = { use: { cost: 1 }, every: "day" };
const REFUND = { type: "object", required: ["amount"], properties: { amount: { type: "number", minimum: 0 } } };
/** A schema, what a person types, and the answer that is stored, if any. */
const ANSWERS = [
  [{ type: "boolean" }, "no", false],
  [{ anyOf: [{ type: "boolean" }, { type: "null" }] }, "False", false],
  [{ type: "boolean" }, "No, thanks", false],
  [{ type: "boolean" }, "maybe"],
  [{ enum: ["S", "M"] }, "m", "M"],
  [{ type: "string" }, "10115", "10115"],
  [{ type: ["string", "null"] }, "1.50", "1.50"],
  [{ type: "integer" }, "2.5"],
  [{ $ref: "#/$defs/size", $defs: { size: { enum: ["S", "M"] } } }, "XL"],
  [REFUND, '\ufeff{"amount": 40}', { amount: 40 }],
  [REFUND, "{amount: 40}"],
  [REFUND, '{"amount": -1}'],
];

/** Checks a response or a command's outcome against a row, which has either a reading or words of its rejection. */
function check(row, outcome, read, expected) {
  const seen = `${JSON.stringify(row.text)}: ${outcome.text}`;
  assert.equal(outcome.status < 300, !row.rejected, seen);
  if (row.rejected) assert.ok(outcome.text.includes(row.rejected), seen);
  else assert.deepEqual(read(outcome.data), expected, seen);
}

describe("typed input", () => {
  const world = onQueues([]);
  let [fleet, rules, schedules, env, headers] = [];
  before(async () => {
    fleet = await world.fleet();
    [rules, schedules] = [new Rules(fleet), new Schedules(fleet)];
    env = { MUSTER_URL: world.server.url, MUSTER_ADMIN_TOKEN: fleet.owner.token, MUSTER_CLIENT_KEY: fleet.client.key };
    headers = { origin: world.server.url, cookie: await cookieOf(world.server, fleet.owner.token) };
  });
  /** Runs a command that prints JSON, and returns its outcome in the form of a response. */
  async function command(...args) {
    const { code, stdout, stderr } = await muster(args, { env });
    return code === 0 ? { status: 200, data: JSON.parse(stdout), text: stderr } : { status: 422, text: stderr };
  }
  const declare = (name, timing) => schedules.ask("PUT", `/${name}`, schedules.body(timing));
  const list = (filter) => fleet.ask(fleet.client, `GET ?${new URLSearchParams(filter)}`);
  async function bulkPage(filter) {
    const url = `${world.server.url}/console/bulk?${new URLSearchParams({ action: "cancel", ...filter })}`;
    return (await fetch(url, { headers })).text();
  }
  async function checkConsole(row, filter) {
    const page = await bulkPage(filter);
    assert.equal(page.includes("VALIDATION_ERROR"), Boolean(row.rejected), row.text);
    if (row.rejected) assert.ok(page.includes(row.rejected), row.text);
  }

  test("durations are read alike by commands, filters and the console", async () => {
    for (const [place, row] of TABLE.durations.entries()) {
      const set = place % 2 ? ["rule", "set", "window", "--use", "other=1"] : ["schedule", "set", "interval", "none"];
      check(row, await command(...set, "--every", row.text), (data) => data.every_ms, row.ms);
      if (!row.text) continue;
      check(row, await list({ created_after: row.text }), Array.isArray, true);
      await checkConsole(row, { created_after: row.text });
    }
  });

  test("an amount is read, or its rejection says how to write it", async () => {
    for (const row of TABLE.amounts) {
      const use = { cost: row.text };
      const cost = (data) => data.use.cost;
      check(row, await rules.ask("PUT", "cap", { ...DAILY, use }), cost, row.amount);
      check(row, await command("rule", "set", "cap", "--every", "day", "--use", `cost=${row.text}`), cost, row.amount);
      if (!row.rejected) continue;
      for (const terms of [{ budget: use }, { max_price: row.text }])
        check(row, await fleet.ask(fleet.client, "POST", { capability: "none", ...terms }));
    }
    check(
      { rejected: "to be a string" },
      await fleet.ask(fleet.client, "POST", { capability: "none", tags: { org: null } }),
    );
  });

  test("rules and schedules accept the same time zones, and give the same advice", async () => {
    for (const row of TABLE.time_zones) {
      check(row, await declare("zoned", { cron: "@yearly", time_zone: row.text }), (data) => data.time_zone, row.zone);
      const rule = await rules.ask("PUT", "zoned", { ...DAILY, time_zone: row.text });
      check(row, rule, (data) => data.time_zone.trim().toLowerCase(), row.zone?.toLowerCase());
    }
    const advised = await schedules.set("zoned", { cron: "0 8 1 7 *", time_zone: "Etc/GMT-2" });
    assert.match(advised.next_times[0], /T06:00/);
  });

  test("lists of tags are read alike by commands, filters and the console", async () => {
    for (const row of TABLE.tag_lists) {
      const pause = await command("rule", "set", "pause", "--running", "0", "--match", row.text);
      check(row, pause, (data) => data.match, row.tags);
      const task = row.tags && (await fleet.give({ tags: row.tags }));
      check(row, await list({ tags: row.text }), (data) => data.some(({ id }) => id === task.id), true);
      await checkConsole(row, { tags: row.text });
    }
  });

  test("text is decoded from standard input, and served with its charset", async () => {
    const files = new Files(world.server, fleet.client);
    for (const { name, hex, media_type: type, text } of TABLE.encodings.filter(
      (row) => !row.media_type.includes(";"),
    )) {
      const input = Buffer.from(hex, "hex");
      const args = ["schedule", "set", "piped", "none", "-", "--every", "1d"];
      const pipe = () => JSON.parse(execFileSync(binary(), args, { env, input, stdio: "pipe" })).task.input.text;
      if (text === null) assert.throws(pipe, /not text/);
      else assert.equal(pipe(), text, name);
      const response = await files.fetch(await files.upload(input, { type }));
      const [served, charset] = response.headers.get("content-type").split("; charset=");
      const bytes = Buffer.from(await response.arrayBuffer());
      assert.deepEqual([served, bytes, Boolean(charset)], [type, input, type.startsWith("text/")], name);
      if (!charset) continue;

      // Without `stream`, some versions of Node decode Windows-1252 as Latin-1.
      const decoder = new TextDecoder(charset);
      assert.equal(decoder.decode(bytes, { stream: true }) + decoder.decode(), text, name);
    }
  });

  test("commands read JSON with a byte order mark, and escape control characters", async () => {
    const task = await fleet.give();
    await muster(["notify", "paid", '\ufeff{"paid":true}', "--task", task.id], { env });
    assert.equal((await fleet.ok(fleet.client, `GET /${task.id}/events`))[0].text, '{"paid":true}');
    const exceptions = { "Acme\u009b\u202e": { running: 10 } };
    await command("rule", "set", "shown", "--per", "org", "--exceptions", `\ufeff${JSON.stringify(exceptions)}`);
    const { stdout } = await muster(["rule", "show", "shown"], { env });
    assert.doesNotMatch(stdout, /[\u009b\u202e]/);
    assert.deepEqual(JSON.parse(stdout).exceptions, exceptions);
  });

  test("a typed answer gets the type of its question's schema, or is rejected", async () => {
    const worker = await fleet.agent();
    const ways = {
      command: (question, value) => muster(["bulk", "answer", question, value, "--yes"], { env }),
      bulkForm: (question, value) => submit(world.server, "bulk", { action: "answer", question, value }, headers),
      taskForm: (question, value, id) => submit(world.server, `tasks/${id}/answer`, { question, value }, headers),
      message: (_, content, id) => fleet.ask(fleet.client, `POST /${id}/messages`, { content }),
    };
    for (const [way, send] of Object.entries(ways))
      for (const [place, [schema, typed, expected]] of ANSWERS.entries()) {
        const { id } = await fleet.give();
        const question = `${way}-${place}`;
        await fleet.ok(worker, `POST /${id}/claim`);
        await fleet.ok(worker, `POST /${id}/release`, { questions: [{ id: question, kind: "input", schema }] });
        await send(question, typed, id);
        const parts = (await fleet.ok(fleet.client, `GET /${id}/history`)).flatMap((message) => message.parts);
        assert.deepEqual(parts.find((part) => part.type === "answer")?.value, expected, `${way}: ${typed}`);
      }
  });

  test("a schedule follows crontab, and a misleading timing is rejected", async () => {
    for (const [cron, weekday] of [
      ["0 9 */1 * 1", 1],
      ["30 0 9 1-7 * */7", 0],
    ]) {
      const { next_times: times } = await schedules.set("weekly", { cron });
      assert.deepEqual(
        times.map((time) => new Date(time).getUTCDay()),
        Array(3).fill(weekday),
        cron,
      );
      assert.equal((await schedules.set("weekly", { cron })).warnings, undefined);
    }
    for (const cron of ["*/90 * * * *", "0 */36 * * *", "0 0 */45 * *", "0 0 * * */14", "0/90 * * * * *"])
      check({ text: cron, rejected: "ambiguous" }, await declare("new", { cron }));
    await schedules.set("new", { cron: "*/60 */24 * * *" });
    check({ rejected: "use `cron`" }, await declare("new", { every_ms: 86_400_000, time_zone: "Europe/Berlin" }));
  });

  test("muster dev says what to do about a virtual environment named .env", async (t) => {
    const files = await scratch();
    t.after(files.remove);
    await mkdir(files.file(".env"));
    const { code, stderr } = await muster(["dev", "--listen", "127.0.0.1:0"], { cwd: files.folder });
    assert.equal(code, 1);
    assert.match(stderr, /\.env: is a folder.*venv \.venv/);
  });
});
