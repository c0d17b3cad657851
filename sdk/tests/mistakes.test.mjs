// Wrong options and misspelt input fields are errors, and another owner gets only what was meant for it.

import assert from "node:assert/strict";
import { test } from "node:test";
import { Client, Fatal, Retry, Worker } from "../typescript/dist/index.js";
import { withType } from "../typescript/dist/worker/runtime/consumer.js";
import { z } from "../typescript/node_modules/zod/index.js";
import { effects, park, TaskModel } from "./task-model.mjs";

const FILE_URL = "muster:file:019a0000-0000-7000-8000-000000000000";
const UNUSED_ADDRESS = { url: "http://127.0.0.1:1", key: "key" };

/** Returns the list of URLs that clients request from now on. */
function requestedUrls(t) {
  const urls = [];
  t.mock.method(globalThis, "fetch", async (url) => {
    urls.push(url);
    return Response.json({ data: { id: "f1", size: 0 } });
  });
  return urls;
}

const endOf = (type, input, handler = () => {}) =>
  new TaskModel({ input }).run(withType(handler, { capability: "job", ...type }));

test("a wrong option of a client or a worker is rejected before any request", async (t) => {
  const urls = requestedUrls(t);
  const client = new Client(UNUSED_ADDRESS);
  for (const [call, message] of [
    [() => new Client({ ...UNUSED_ADDRESS, signing_key: "" }), /Did you mean "signingKey"/],
    [() => new Worker({ stirct: true }), /Did you mean "strict"/],
    [() => new Worker().task("write", { prize: "4" }, () => {}), /Did you mean "price"/],
    [() => client.submit("job", null, { user_id: "u" }), /Did you mean "user"/],
    [() => client.submit("job", null, { if_busy: "reject" }), /the task has no `conversation`/],
    [() => client.conversation("chat", { users: "u" }), /Did you mean "user"/],
    [() => client.schedule("daily", "job", null, { timeZone: "UTC" }), /Did you mean "time_zone"/],
    [() => client.rule("daily", { budget: 1 }), /The options are every, /],
    [() => client.bulk("cancel", { dry_run: true }), /Did you mean "dryRun"/],
    [() => client.refund("task", 2), /must be an object/],
  ]) {
    await assert.rejects(async () => call(), { code: "invalid_payload", message });
  }
  assert.deepEqual(urls, []);
});

test("a wrong option in a handler fails the task before any effect, even if the error is caught", async () => {
  const effect = effects();
  for (const [call, message] of [
    [(task) => task.step({ name: "charge", undos: "refund" }, effect("charge")), /Did you mean "undo"/],
    [(task) => task.step("charge", effect("charge"), { undo: "refund" }), /options come first/],
    [(task) => task.approve("Pay?", { too: "owner" }), /Did you mean "to"/],
    [(task) => task.call("child", null, { max_prize: 1 }), /Did you mean "max_price"/],
    [(task) => task.start("child", null, { parent_task_id: "other" }), /`parent_task_id` has no effect/],
    [(task) => task.receive("paid", { timeout: 5 }), /Did you mean "timeoutMs"/],
    [(task) => task.keep(1), /keep\(\) has no effect/],
  ]) {
    const model = new TaskModel({ parent_task_id: "parent" });
    const { action, retry, error } = await model.run((task) => (async () => call(task))().catch(() => {}));
    assert.deepEqual([action, retry, model.records.size, model.requests, effect.log], ["fail", false, 0, [], []]);
    assert.match(error.message, message);
  }
});

test("a replay passes a recorded operation with a wrong option, but not a new one", async () => {
  const effect = effects();
  const order = (options) => async (task) => {
    await task.step({ name: "charge", ...options }, effect("charge"));
    await park(task);
    await task.step("pack", effect("pack"));
    await task.step({ name: "ship", ...options }, effect("ship"));
  };

  const model = new TaskModel();
  await model.run(order({}));
  model.skipSleeps();
  const { error } = await model.run(order({ retry: 3 }));
  assert.deepEqual([effect.log, error.details.field], [["charge", "pack"], "retry"]);
});

test("a recorded map with a wrong option creates its remaining children without it", async () => {
  const fanOut = (options) => async (task) => {
    for await (const { index } of task.map("child", [1, 2, 3], { limit: 1, ...options })) {
      if (index === 0) await park(task);
    }
  };

  const model = new TaskModel();
  await model.run(fanOut({}));
  model.skipSleeps();
  assert.equal((await model.run(fanOut({ max_prize: 1 }))).action, "complete");
  assert.deepEqual([model.children.size, JSON.stringify(model.requests).includes("max_prize")], [3, false]);
});

test("a field that differs from an absent one only in case or separators makes the input invalid", async () => {
  const item = z.object({ unitPrice: z.number().default(0) });
  const input = z.object({ dryRun: z.boolean().optional(), items: z.array(item).nullish() });
  const fieldOf = async (sent) => (await endOf({ input }, sent)).error?.details.field;
  assert.equal(await fieldOf({ dry_run: true }), "dry_run");
  assert.equal(await fieldOf({ items: [{ unit_price: 1 }] }), "items[].unit_price");
  assert.equal(await fieldOf({ colour: "red", items: [{ unitPrice: 1, unit_price: 1 }] }), undefined);

  const part = { type: "data", data: {} };
  const { error, retry } = await endOf({ input }, { message: { parts: [part, part] } });
  assert.deepEqual([error.type, error.details.for_client, retry], ["invalid_input", true, false]);
});

test("a field is checked against the member of a union that its tag selects", async () => {
  const card = z.object({ kind: z.literal("card"), dueAt: z.number().default(40) });
  const voucher = z.object({ kind: z.literal("voucher"), due_at: z.number().default(0) });
  const input = z.object({ payment: z.discriminatedUnion("kind", [card, voucher]) });
  const actionFor = async (kind) => (await endOf({ input }, { payment: { kind, due_at: 5 } })).action;
  assert.deepEqual([await actionFor("voucher"), await actionFor("card")], ["complete", "fail"]);
});

test("a field that the schema renames is valid", async () => {
  const camelize = ({ unit_price }) => ({ unitPrice: unit_price });
  for (const unitPrice of [z.number(), z.number().optional(), z.number().default(0)]) {
    const input = z.preprocess(camelize, z.object({ unitPrice }));
    assert.equal((await endOf({ input }, { unit_price: 1 })).action, "complete");
  }
});

test("a parked task replays although its input has a misspelt field", async () => {
  const model = new TaskModel({ input: { dry_run: true } });
  await model.run(park);
  model.skipSleeps();
  const input = z.object({ dryRun: z.boolean().optional() });
  assert.equal((await model.run(withType(park, { capability: "job", input }))).action, "complete");
});

test("undeclared output fields are removed, and fields that the schema renames stay", async () => {
  const returned = { users: [{ id: 1, user_name: "ann", hash: "secret" }] };
  const sentWith = async (user) =>
    (await endOf({ output: z.object({ users: z.array(user) }) }, {}, () => returned)).output;

  assert.deepEqual(await sentWith(z.object({ id: z.int() })), { users: [{ id: 1 }] });
  assert.deepEqual(await sentWith(z.object({ id: z.int(), key: z.number().default(Math.random) })), {
    users: [{ id: 1 }],
  });
  const renaming = z.object({ user_name: z.string().optional() }).transform(({ user_name }) => ({ name: user_name }));
  assert.deepEqual(await sentWith(renaming), { users: [{ user_name: "ann" }] });
  const asText = z.object({ id: z.int() }).transform(({ id }) => `user ${id}`);
  assert.deepEqual(await sentWith(asText), { users: [{ id: 1 }] });
  const asNote = z.object({ note: z.string().optional() }).transform(({ note }) => note ?? "");
  assert.deepEqual(await sentWith(asNote), { users: [{}] });

  const renamedList = z
    .object({ users: z.array(z.object({ id: z.int() })) })
    .transform(({ users }) => ({ all: users }));
  assert.deepEqual((await endOf({ output: renamedList }, {}, () => returned)).output, { users: [{ id: 1 }] });
  assert.deepEqual(await sentWith(z.unknown().transform((user) => [user])), returned);
});

test("only the handler's own Fatal and Retry are marked as written for the client", async () => {
  class SoldOut extends Fatal {}
  const isShared = async (handler) => (await new TaskModel().run(handler)).error.details.for_client === true;

  assert.ok(await isShared(() => Promise.reject(new SoldOut("sold out"))));
  assert.ok(await isShared((task) => task.step("reserve", () => Promise.reject(new Fatal("sold\n    at noon")))));
  assert.ok(await isShared(() => Promise.reject(new Retry(1, "busy"))));
  assert.ok(!(await isShared(() => Promise.reject(new Error("the password is wrong")))));
  assert.ok(!(await isShared((task) => task.step({ name: "private", retries: -1 }, () => {}))));
  assert.ok(await isShared(() => Promise.reject(Object.assign(new Fatal("sold out"), { stack: undefined }))));
});

test("a replay tells the handler's Fatal from the library's", async () => {
  for (const [work, isShared] of [
    [() => Promise.reject(new Fatal("sold out")), true],
    [(task) => task.step({ name: "private", retries: -1 }, () => {}), undefined],
  ]) {
    const { error } = await new TaskModel().runTwice(async (task) => {
      const thrown = await task.step("reserve", () => work(task)).catch((caught) => caught);
      await park(task);
      throw thrown;
    });
    assert.deepEqual([error.type, error.details.for_client], ["Fatal", isShared]);
  }
});

test("a client in a handler reads only the task's files", async (t) => {
  const urls = requestedUrls(t);
  const client = new Client(UNUSED_ADDRESS);
  await client.read(FILE_URL);
  await new TaskModel().run((task) => task.step("read", async () => void (await client.read(FILE_URL))));
  const queries = urls.filter((url) => url.includes("/files/")).map((url) => new URL(url).search);
  assert.deepEqual(queries, ["", "?task_id=task-1"]);
});
