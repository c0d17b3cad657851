// Checks the library's part of undos and ordered cleanups: registering an undo, and reporting that steps have stopped.

import assert from "node:assert/strict";
import { mock, test } from "node:test";
import { Conflict } from "../typescript/dist/index.js";
import { withType } from "../typescript/dist/worker/runtime/consumer.js";
import { z } from "../typescript/node_modules/zod/index.js";
import { effects, park, TaskModel } from "./task-model.mjs";

mock.method(console, "warn", () => {});

const CHARGE = { name: "charge", undo: "refund" };
const routesOf = (model) => model.requests.map(({ route }) => route);

test("an undo is registered once, with the stored key, before its step runs", async () => {
  const [model, effect] = [new TaskModel(), effects({ charge: 1 })];
  model.routes.undos = ({ key }) => {
    assert.deepEqual([model.record("charge").state.idempotency_key, effect.log], [key, []]);
  };

  const end = await model.runTwice(async (task) => {
    const charge = async () => effect("charge")() && task.idempotencyKey();
    const key = await task.step({ ...CHARGE, retries: 1, backoffMs: 0 }, charge);
    await park(task);
    return key;
  });

  await model.attempt.stopReports.reportStopped();
  const request = { route: "undos", attempt: 1, step: "/step:charge#1", key: end.output, capability: "refund" };
  assert.deepEqual(model.requests, [request]);
});

test("a step does not run if its undo is rejected, even if the handler catches errors", async () => {
  const [model, effect] = [new TaskModel(), effects()];
  model.routes.undos = () => Promise.reject(new Conflict("too many undos", "limit_reached"));
  const end = await model.run((task) =>
    task.step(CHARGE, effect("charge")).catch(() => task.step("invoice", effect("invoice"))),
  );
  assert.deepEqual([end.error.type, end.retry, effect.log], ["limit_reached", false, []]);
});

test("a step that outlives a cancellation is reported when it has returned, and its undo gets the result", async () => {
  const model = new TaskModel();
  const payment = Promise.withResolvers();
  await model.run((task) =>
    task.step(CHARGE, () => {
      model.attempt.interrupt("cancelled", { isLost: true });
      return payment.promise;
    }),
  );

  const reporting = model.attempt.stopReports.reportStopped();
  await model.attempt.stopReports.reportRunningSteps();
  assert.deepEqual(routesOf(model), ["undos", "stopping"]);
  payment.resolve(new Set([7n]));
  await reporting;
  assert.deepEqual(routesOf(model), ["undos", "stopping", "stopped"]);

  const [{ result, state }] = model.requests.at(-1).results;
  const undoing = { step: "charge", key: "k", finished: true };
  const undo = new TaskModel({ outcome: { status: "cancelled", undoing: { ...undoing, result, state } } });
  let received;
  await undo.run((task) => void (received = task.undoing));
  assert.deepEqual(received, { ...undoing, result: new Set([7n]) });
});

test("a step that was abandoned by its timeout is reported before the task fails", async () => {
  const model = new TaskModel();
  const payment = Promise.withResolvers();
  const end = await model.run((task) => task.step({ name: "charge", timeoutMs: 1, retries: 0 }, () => payment.promise));
  assert.deepEqual([end.error.type, routesOf(model)], ["TimedOut", ["stopping"]]);

  payment.resolve();
  await model.attempt.stopReports.reportStopped();
  assert.deepEqual(routesOf(model), ["stopping", "stopped"]);
});

const request = (signal) => new Promise((_, reject) => signal.addEventListener("abort", () => reject(signal.reason)));
const TIMED = { name: "charge", timeoutMs: 1 };

for (const [how, options, work, isInterrupted] of [
  ["whose request is aborted", TIMED, (task) => request(task.stepSignal()), true],
  [
    "whose client reports an abort in its own way",
    TIMED,
    (task) => request(task.stepSignal()).catch(() => assert.fail("cancelled")),
    true,
  ],
  ["that times out in an operation", TIMED, park, false],
  ["that is declined", CHARGE, () => Promise.reject(new Error("declined")), false],
]) {
  test(`a step ${how} is ${isInterrupted ? "" : "not "}reported as interrupted`, async () => {
    const model = new TaskModel();
    await model.run((task) => task.step(options, () => work(task)));
    await model.attempt.stopReports.reportStopped();
    const reports = model.requests.filter(({ route }) => route !== "undos");
    const expected = [
      ["stopping", undefined],
      ["stopped", true],
    ];
    assert.deepEqual(
      reports.map(({ route, interrupted }) => [route, interrupted]),
      isInterrupted ? expected : [],
    );
  });
}

test("a typed undo gets its step's result as its input, if the step has finished", async () => {
  const input = { "~standard": { validate: (value) => ({ value: { parsed: value } }) } };
  const typed = withType((_task, received) => ({ received }), { capability: "refund", input });
  const outputFor = async (undoing) => (await new TaskModel({ outcome: { undoing } }).run(typed)).output;
  assert.deepEqual(await outputFor({ finished: true, result: "ch_1" }), { received: { parsed: "ch_1" } });
  assert.deepEqual(await outputFor({ finished: false }), {});
});

test("a typed undo fails if its step's result has another type, unless it declares no input", async () => {
  const undoing = { finished: true, result: "ch_1" };
  const endWith = (input) =>
    new TaskModel({ outcome: { undoing } }).run(withType(() => "refunded", { capability: "refund", input }));

  const receipt = z.object({ paid: z.number() });
  for (const input of [receipt, receipt.optional()]) {
    const { error, retry } = await endWith(input);
    assert.deepEqual([error?.type, retry], ["invalid_input", false]);
  }
  for (const input of [undefined, z.void(), z.undefined(), z.null()]) {
    assert.equal((await endWith(input)).output, "refunded");
  }
});

test("a task that parks inside a step reports nothing", async () => {
  const model = new TaskModel();
  await model.run((task) => task.step({ name: "wait", repeatable: true }, park, task));
  await model.attempt.stopReports.reportStopped();
  assert.deepEqual(model.requests, []);
});
