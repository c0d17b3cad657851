// Undos, and the order of steps, cleanups and retries, as a worker without a library sees them.

import assert from "node:assert/strict";
import { describe, test } from "node:test";
import { Chat, act, delegate } from "../harness/conversations.mjs";
import { credit } from "../harness/money.mjs";
import { onQueues } from "../harness/queues.mjs";
import { until } from "../harness/server.mjs";
import { record } from "../harness/step-records.mjs";
import { UNDO, sagaOf } from "../harness/undos.mjs";

const HOUR_MS = 3_600_000;
const DAY_MS = 24 * HOUR_MS;
const namesOf = (claim) => (claim.records?.records ?? []).map(({ name }) => name);

describe("undos and ordered cleanups", () => {
  const world = onQueues(["alerts.every_ms=100"]);
  const newSaga = async (options) => sagaOf(await world.fleet(), options);

  /** Runs "quote" without an undo and "charge" with one, and fails the task during "ship". */
  async function failedOrder(saga, terms) {
    const claim = await saga.claimed(terms);
    await saga.finish(claim, 1, "quote");
    await saga.run(claim, 2, "charge");
    await saga.begin(claim, 3, "ship");
    await saga.fail(saga.worker, claim);
    return claim.task;
  }

  const firstUndoOf = async (saga, task) => (await saga.cleanups(task)).at(-1).task_id;
  // A cleanup's warning commits together with its cause, so there is nothing to wait for.
  const warned = async (saga, task, code) => assert.deepEqual(await saga.warnings(task), [code]);

  async function eraseWorker({ fleet, agent }) {
    await fleet.node.ok("DELETE", `/api/v1/agents/${agent.id}`, { token: fleet.owner.token });
    await world.server.advanceClock(1_000, { purge: true });
  }

  test("undos run in reverse order with their step's key and result, unless the task completes", async () => {
    const saga = await newSaga();
    const completed = await saga.claimed();
    await saga.run(completed, 1, "charge");
    await act(saga.worker, "complete", completed);
    assert.equal((await saga.cleanups(completed.task))[0].status, "skipped");
    assert.deepEqual(await saga.warnings(completed.task), []);

    for (const status of ["withdrawn", "caught", "failed"]) {
      const unfinished = await saga.claimed();
      await saga.begin(unfinished, 1, "charge");
      await saga.post(unfinished, "renew", { records: [record(1, "charge", { revision: 2, status })] });
      await act(saga.worker, "complete", unfinished);
      await warned(saga, unfinished.task, "undo_not_run");
    }

    const order = await failedOrder(saga);
    assert.deepEqual(await saga.undo(), { step: "ship", key: "key of ship", finished: false });
    assert.deepEqual(await saga.undo(), { step: "charge", key: "key of charge", finished: true, result: "charge" });
    const listed = (await saga.cleanups(order)).map(({ undoes, task_status }) => `${undoes} ${task_status}`);
    assert.deepEqual(listed, ["charge completed", "ship completed"]);
  });

  test("a task with an undo cannot be reassigned, and its cancellation still runs the undo", async () => {
    const saga = await newSaga();
    const { fleet } = saga;
    const claim = await saga.claimed();
    await saga.run(claim, 1, "charge");
    await act(saga.worker, "release", claim, { sleep_ms: HOUR_MS });

    const provider_agent_id = (await fleet.agent()).id;
    for (const from of [undefined, "start"]) {
      const refused = await fleet.ask(fleet.client, `POST /${claim.task.id}/reassign`, { provider_agent_id, from });
      assert.equal(refused.status, 409);
      assert.match(refused.error.message, /Cancel the task, which runs its undos/);
    }
    await saga.cancel(claim.task);
    assert.equal((await saga.undo()).result, "charge");
  });

  test("an undo needs its step's record and the current claim", async () => {
    const { fleet, agent, worker, claimed, finish } = await newSaga();
    const claim = await claimed();
    const body = { attempt: 1, step: record(1, "charge").key, key: "a", capability: UNDO };
    const register = () => fleet.refusal(agent, `POST /${claim.task.id}/undos`, body);
    assert.equal(await register(), "VALIDATION_ERROR");
    await finish(claim, 1, "charge");
    await act(worker, "release", claim, { sleep_ms: 0 });
    await worker.next();
    assert.equal(await register(), "CLAIM_LOST");
  });

  test("a retry waits for the undos with its deadline paused, and starts at the earliest undone step", async () => {
    const saga = await newSaga();
    const order = await failedOrder(saga, { deadline_ms: 60_000 });
    assert.match((await saga.retry(order, { from: "ship" })).text, /'charge' was undone.*`from` to 2/);

    const [refund, recall] = await saga.cleanups(order);
    const retry = (await saga.retry(order)).data;
    assert.deepEqual(retry.waiting_for_cleanup, { task_id: recall.task_id, capability: UNDO });
    await saga.undo();
    assert.ok(await saga.isWaiting(retry.id));

    // A refused claim stores nothing, so the retry names the next cleanup at its next periodic check.
    const awaitedId = async () => (await saga.fleet.show(retry)).waiting_for_cleanup.task_id;
    await until("the retry names the refund", async () => (await awaitedId()) === refund.task_id);

    const refunding = await saga.undoer.next();
    await act(saga.undoer, "release", refunding, { sleep_ms: 100_000 });
    await world.advance(100_000);
    assert.ok(await saga.isWaiting(retry.id));
    await saga.undo();
    await world.advance(30_000);
    const claim = await saga.worker.next();
    assert.deepEqual([claim.task.id, claim.task.waiting_for_cleanup, namesOf(claim)], [retry.id, undefined, ["quote"]]);
    assert.deepEqual(await saga.cleanups(retry), []);
  });

  test("the retry of a retry that never started still waits, also in bulk", async () => {
    const saga = await newSaga();
    const order = await failedOrder(saga);
    const first = (await saga.retry(order)).data;
    await saga.cancel(first);
    const bulk = await saga.fleet.ok(saga.fleet.client, "POST /bulk", { action: "retry", status: "cancelled" });
    assert.equal(bulk.done, 1);
    const second = (await saga.retry(order)).data;
    assert.equal(second.retry_of, first.id);
    assert.ok(await saga.isWaiting(second.id));
    await saga.undo();
    await saga.undo();
    assert.equal((await saga.worker.next()).task.id, second.id);
  });

  test("a failed undo is visible, and stops a plain retry until the undo is retried", async () => {
    const saga = await newSaga();
    const order = await failedOrder(saga);
    const waiting = (await saga.retry(order)).data;
    await saga.undo();
    const refund = await saga.undoer.next();
    await saga.fail(saga.undoer, refund);

    const { error, attempt } = await saga.fleet.reaches(waiting, "failed");
    assert.deepEqual([error.type, attempt], ["undo_failed", 0]);
    assert.equal((await saga.cleanups(order))[0].task_status, "failed");
    await warned(saga, order, "cleanup_failed");
    assert.match(
      (await saga.retry(order)).text,
      new RegExp(`${refund.task.id} first.*${order.id} with .from. set to 2`),
    );

    await saga.fleet.ok(saga.agent, `POST /${refund.task.id}/retry`);
    const retry = (await saga.retry(order)).data;
    assert.ok(await saga.isWaiting(retry.id));
    assert.equal((await saga.undo()).result, "charge");
    assert.equal((await saga.worker.next()).task.id, retry.id);
    assert.equal((await saga.cleanups(order))[0].task_status, "completed");
  });

  test("an explicit `from` runs a step again although its undo has failed", async () => {
    const saga = await newSaga();
    const order = await failedOrder(saga);
    await saga.fail(saga.undoer, await saga.undoer.next());
    await saga.undo();
    await saga.retry(order, { from: 2 });
    assert.deepEqual(namesOf(await saga.worker.next()), ["quote"]);
  });

  test("a step stays undone after the agent that registered its undo is erased", async () => {
    const saga = await newSaga();
    const order = await failedOrder(saga);
    await saga.undo();
    await saga.undo();
    await eraseWorker(saga);
    assert.match((await saga.retry(order, { from: "ship" })).text, /'charge' was undone.*`from` to 2/);
    assert.match((await saga.retry(order)).text, /may not have completed.*`from` set to 2/);
  });

  test("a retry still needs `from` after the agent that deferred a submitted cleanup is erased", async () => {
    const saga = await newSaga();
    const claim = await saga.claimed();
    await saga.finish(claim, 1, "sandbox");
    await saga.post(claim, "cleanups", { step: record(1, "sandbox").key, capability: UNDO, input: "secret" });
    await saga.finish(claim, 2, "build");
    await saga.fail(saga.worker, claim);
    await saga.undo();
    await eraseWorker(saga);
    assert.match((await saga.retry(claim.task)).text, /is required for this retry, because the cleanup/);

    // A retry that keeps the step inherits the cleanup, but nobody is left to submit the cleanup.
    const retry = (await saga.retry(claim.task, { from: 2 })).data;
    await saga.cancel(retry);
    assert.equal((await saga.cleanups(retry))[0].status, "skipped");
  });

  test("a cleanup's worker cannot give the original task a warning", async () => {
    const saga = await newSaga();
    const order = await failedOrder(saga);
    const warnings = [{ code: "cleanup_started_early", message: "Forged.", remedy: "None." }];
    await act(saga.undoer, "renew", await saga.undoer.next(), { warnings });
    assert.deepEqual(await saga.warnings(order), []);
  });

  test("an undo waits for its cancelled step, and receives the late result", async () => {
    const saga = await newSaga();
    const claim = await saga.claimed();
    await saga.begin(claim, 1, "charge");
    await saga.cancel(claim.task);
    await world.advance(20_000);
    assert.ok(await saga.isWaiting(await firstUndoOf(saga, claim.task)));
    await saga.post(claim, "stopped", { results: [{ step: record(1, "charge").key, result: 7 }] });
    assert.deepEqual(await saga.undo(), { step: "charge", key: "key of charge", finished: true, result: 7 });
    assert.deepEqual(await saga.warnings(claim.task), []);
  });

  test("an undo waits for a step that a failing worker leaves running", async () => {
    const saga = await newSaga();
    const claim = await saga.claimed();
    await saga.begin(claim, 1, "charge");
    await saga.post(claim, "stopping");
    await saga.fail(saga.worker, claim);
    assert.ok(await saga.isWaiting(await firstUndoOf(saga, claim.task)));
    await saga.post(claim, "stopped");
    assert.equal((await saga.undo()).finished, false);
  });

  test("after an interrupted step, an undo starts with a warning, but without the full wait", async () => {
    const saga = await newSaga();
    const claim = await saga.claimed();
    await saga.begin(claim, 1, "charge");
    await saga.cancel(claim.task);
    await saga.post(claim, "stopped", { interrupted: true, results: [{ step: record(1, "charge").key, result: 7 }] });
    await world.advance(5_000);
    assert.equal((await saga.undo()).result, 7);
    await warned(saga, claim.task, "cleanup_started_early");
  });

  /** A worker begins "charge" under a lease, and stays silent until the lease has expired. */
  async function lostDuringCharge() {
    const saga = await newSaga();
    await saga.worker.push("work.ready", { slots: 0 });
    const task = await saga.fleet.give();
    const claim = await saga.fleet.ok(saga.agent, `POST /${task.id}/claim`, { lease_ms: 30_000 });
    await saga.begin(claim, 1, "charge");
    await world.advance(30_000);
    await saga.fleet.reaches(task, "pending");
    return { saga, task, claim };
  }

  const failByRest = ({ fleet, agent }, { task, attempt }) =>
    fleet.ok(agent, `PUT /${task.id}/fail`, { attempt, error: "broken", retry: false });

  for (const [ending, end] of Object.entries({
    "is cancelled in the queue": (saga, task) => saga.cancel(task),
    "fails on another worker": async ({ fleet, fail }) => {
      const worker = await fleet.worker({ records: { reports_stops: true } });
      await fail(worker, await worker.next());
    },
  })) {
    test(`an undo waits for a worker that lost its lease, if the task then ${ending}`, async () => {
      const { saga, task, claim } = await lostDuringCharge();
      await end(saga, task);
      assert.ok(await saga.isWaiting(await firstUndoOf(saga, task)));
      await saga.post(claim, "stopped");
      await saga.undo();
      assert.deepEqual(await saga.warnings(task), []);
    });
  }

  test("an undo starts with a warning if a worker was lost long ago, and has never reported", async () => {
    const { saga, task } = await lostDuringCharge();
    await world.advance(120_000);
    await saga.cancel(task);
    await saga.undo();
    await warned(saga, task, "cleanup_started_early");
  });

  test("a cleanup does not wait for a lost worker if another worker has completed the task", async () => {
    const { saga, task } = await lostDuringCharge();
    const { fleet, agent } = saga;
    const worker = await fleet.worker({ agent, capabilities: [fleet.capability], records: { reports_stops: true } });
    const claim = await worker.next();
    await saga.finish(claim, 1, "charge");
    await saga.post(claim, "cleanups", { step: record(1, "charge").key, capability: UNDO });
    await act(worker, "complete", claim);
    await saga.undo();
    assert.deepEqual(await saga.warnings(task), []);
  });

  test("an undo does not wait for a lost worker that comes back and fails the task", async () => {
    const { saga, task, claim } = await lostDuringCharge();
    await failByRest(saga, claim);
    await saga.undo();
    assert.deepEqual(await saga.warnings(task), []);
  });

  test("an undo waits for a step that a lost worker leaves running when it comes back", async () => {
    const { saga, task, claim } = await lostDuringCharge();
    await saga.post(claim, "stopping");
    await failByRest(saga, claim);
    assert.ok(await saga.isWaiting(await firstUndoOf(saga, task)));
  });

  test("an undo waits for a cancelled grandchild, and starts with a warning after a minute", async () => {
    const saga = await newSaga();
    const parent = await saga.claimed();
    await saga.begin(parent, 1, "hire");
    await delegate(saga.worker, parent);
    const child = await saga.worker.next();
    await delegate(saga.worker, child);
    const grandchild = await saga.worker.next();
    await saga.cancel(parent.task);
    await until("the cancellation", () => saga.worker.all("task.revoked").length === 3);
    for (const claim of [parent, child]) await saga.post(claim, "stopped");
    await world.advance(20_000);
    assert.ok(await saga.isWaiting(await firstUndoOf(saga, parent.task)), `${grandchild.task.id} has not stopped`);
    await world.advance(40_000);
    await saga.undo();
    await warned(saga, parent.task, "cleanup_started_early");
  });

  test("for a worker that never reports, a cleanup waits a minute only if a record shows a running step", async () => {
    const saga = await newSaga({ records: {} });
    async function cancelledWith(status) {
      const claim = await saga.claimed();
      await saga.post(claim, "renew", { records: [record(1, "charge", { status })] });
      await saga.post(claim, "cleanups", { step: "defer", capability: UNDO });
      await saga.cancel(claim.task);
      return claim.task;
    }
    const [running, idle] = [await cancelledWith("running"), await cancelledWith("completed")];
    await world.advance(6_000);
    assert.equal((await saga.undoer.next()).task.outcome.task_id, idle.id);
    assert.ok(await saga.isWaiting(await firstUndoOf(saga, running)));
    await world.advance(60_000);
    assert.equal((await saga.undoer.next()).task.outcome.task_id, running.id);
    for (const task of [running, idle]) await warned(saga, task, "cleanup_started_early");
  });

  test("a metered retry after an undo gets only what is left of up_to", async () => {
    const saga = await newSaga();
    await credit(world.server, saga.fleet.client, "10");
    const claim = await saga.claimed({ provider_agent_id: saga.agent.id, up_to: "3" });
    await saga.run(claim, 1, "book");
    await saga.post(claim, "renew", { charged: "2" });
    await saga.fail(saga.worker, claim);
    await saga.undo();

    const { up_to, warnings } = (await saga.retry(claim.task)).data;
    assert.deepEqual([up_to, warnings], ["1", undefined]);
  });

  test("a child that a retried parent continues waits for its undos, and repeats the undone step", async () => {
    const saga = await newSaga();
    const children = [{ task: { capability: saga.fleet.capability, key: "child" } }];
    const createChildren = ({ task }) => saga.fleet.ok(saga.worker.agent, `POST /${task.id}/children`, { children });
    const parent = await saga.claimed();
    await createChildren(parent);
    const child = await saga.worker.next();
    await saga.finish(child, 1, "quote");
    await saga.run(child, 2, "charge");
    await saga.fail(saga.worker, child);
    await saga.fail(saga.worker, parent);

    await saga.retry(parent.task);
    await createChildren(await saga.worker.next());
    const refund = await saga.undoer.next();
    assert.deepEqual(saga.worker.all("task.assigned"), []);
    await act(saga.undoer, "complete", refund);
    const continued = await saga.worker.next();
    assert.deepEqual([continued.task.retry_of, namesOf(continued)], [child.task.id, ["quote"]]);
  });

  /** Runs a child to completion, and records the call as the parent's step `number`. */
  async function callChild(saga, parent, number, work, more) {
    const children = [{ task: { capability: saga.fleet.capability, key: `call ${number}` } }];
    await saga.fleet.ok(saga.worker.agent, `POST /${parent.task.id}/children`, { children });
    const child = await saga.worker.next();
    await work(child);
    await act(saga.worker, "complete", child);
    const call = record(number, `call ${number}`, {
      kind: "call",
      child: child.task.id,
      revision: 100 + number,
      ...more,
    });
    await saga.post(parent, "renew", { records: [call] });
    return child.task;
  }

  test("a parent's end runs the undos of its completed descendants in order, and its retry repeats their steps", async () => {
    const saga = await newSaga();
    const parent = await saga.claimed();
    await saga.finish(parent, 1, "quote");
    const child = await callChild(saga, parent, 2, async (claim) => {
      await saga.finish(claim, 1, "look");
      await callChild(saga, claim, 2, (grandchild) => saga.run(grandchild, 1, "reserve"));
      await saga.run(claim, 3, "charge");
    });
    await saga.run(parent, 3, "ship");
    await callChild(saga, parent, 4, (claim) => saga.run(claim, 1, "left to ship"), { parent: 3 });
    await callChild(saga, parent, 5, (claim) => saga.run(claim, 1, "notify"));
    assert.equal((await saga.cleanups(child))[0].status, "pending");
    await saga.fail(saga.worker, parent);

    const retry = (await saga.retry(parent.task)).data;
    assert.equal((await saga.undo()).step, "notify");
    assert.equal((await saga.undo()).step, "ship");
    assert.deepEqual(await saga.undo(), { step: "charge", key: "key of charge", finished: true, result: "charge" });
    assert.ok(await saga.isWaiting(retry.id));
    assert.equal((await saga.undo()).result, "reserve");
    assert.deepEqual(await saga.warnings(parent.task), []);

    // Each level keeps the steps before its first undone one, and continues the child of that call.
    let claim = await saga.worker.next();
    for (const keptStep of ["quote", "look"]) {
      const statuses = claim.records.records.map(({ name, status }) => `${name} ${status}`);
      assert.deepEqual(statuses, [`${keptStep} completed`, "call 2 pending"]);
      const children = [{ task: { capability: saga.fleet.capability, key: "call 2" }, record: 2 }];
      await saga.fleet.ok(saga.worker.agent, `POST /${claim.task.id}/children`, { children });
      claim = await saga.worker.next();
    }
    assert.deepEqual(namesOf(claim), []);
    assert.deepEqual(saga.undoer.all("task.assigned"), []);
  });

  test("a completed child keeps its undos while its parent is open, and a failed one blocks the retry", async () => {
    const saga = await newSaga();
    const { fleet } = saga;
    const parent = await saga.claimed({ external_client: "ada" });
    const child = await callChild(saga, parent, 1, (claim) => saga.run(claim, 1, "charge"));
    assertNeeded(await remove(saga, "external-clients/ada"), child);
    const erasure = await fleet.node.request("DELETE", `/api/v1/agents/${saga.agent.id}`, { token: fleet.owner.token });
    assert.deepEqual(erasure.error.details.open_tasks, [parent.task.id]);
    await world.server.advanceClock(2 * DAY_MS, { purge: true });

    await saga.cancel(parent.task);
    await world.advance(61_000);
    const undo = await saga.undoer.next();
    assert.deepEqual([undo.task.outcome.status, undo.task.outcome.undoing.result], ["cancelled", "charge"]);
    await saga.fail(saga.undoer, undo);
    assert.ok((await saga.warnings(parent.task)).includes("cleanup_failed"));
    assert.match((await saga.retry(parent.task)).error.message, /undo of the step 'charge' did not complete/);

    const isAlerted = async () => {
      const alerts = await fleet.node.ok("GET", "/api/v1/admin/alerts", { token: fleet.owner.token });
      return alerts.some(({ type }) => type === "cleanup_failed");
    };
    await until("the alert", isAlerted);
    await fleet.ok(saga.agent, `POST /${undo.task.id}/retry`);
    await until("the alert's end", async () => !(await isAlerted()));
  });

  test("a seller's completed order is not undone when its buyer fails", async () => {
    const [buyer, seller] = [await newSaga(), await newSaga()];
    const parent = await buyer.claimed();
    await delegate(buyer.worker, parent, { capability: seller.fleet.capability, audience: "anybody" });
    const order = await seller.worker.next();
    await seller.run(order, 1, "charge");
    await act(seller.worker, "complete", order);
    await buyer.fail(buyer.worker, parent);
    assert.deepEqual(await buyer.cleanups(parent.task), []);
    assert.equal((await seller.fleet.ok(seller.agent, `GET /${order.task.id}/cleanups`)).cleanups[0].status, "skipped");
  });

  test("a task, its earlier undos and its retry say that they wait for an undo without a worker", async () => {
    const saga = await newSaga();
    const claim = await saga.claimed();
    await saga.run(claim, 1, "charge");
    await saga.finish(claim, 2, "ship");
    await saga.post(claim, "undos", { step: record(2, "ship").key, key: "key", capability: "recal" });
    await saga.fail(saga.worker, claim);
    const retry = (await saga.retry(claim.task)).data;
    await world.advance(2_000);

    const [waiting, stuck] = (await saga.cleanups(claim.task)).map(({ task_id }) => task_id);
    for (const id of [claim.task.id, waiting, retry.id]) {
      const [{ code, message }] = (await saga.fleet.ok(saga.fleet.owner, `GET /${id}`)).warnings;
      assert.equal(code, "no_worker");
      assert.match(message, new RegExp(`undo of the step "ship", which is the task ${stuck}. No worker for "recal"`));
    }
  });

  test("a turn waits up to a minute for the cleanups of the previous turn", async () => {
    const saga = await newSaga();
    const chat = new Chat(saga.fleet);
    await chat.send("first");
    let turn = await saga.worker.next();

    for (const variant of ["sent before the end", "sent after the end", "stuck"]) {
      await saga.post(turn, "cleanups", { step: "defer", capability: UNDO });
      const early = variant === "sent before the end" && (await chat.send(variant));
      await act(saga.worker, "complete", turn);
      const { id } = early || (await chat.send(variant));
      const cleanup = await saga.undoer.next();
      assert.ok(await saga.isWaiting(id), variant);

      await (variant === "stuck" ? world.advance(60_000) : act(saga.undoer, "complete", cleanup));
      turn = await saga.worker.next();
      assert.equal(turn.task.id, id);
    }
  });

  test("a parent's undo, and its retry from the start, wait for the undo of a child", async () => {
    for (const hasOwnUndo of [true, false]) {
      const saga = await newSaga();
      const parent = await saga.claimed();
      if (hasOwnUndo) await saga.run(parent, 1, "charge");
      await delegate(saga.worker, parent);
      const child = await saga.worker.next();
      await saga.run(child, 1, "reserve");
      await saga.fail(saga.worker, child);
      const release = await saga.undoer.next();
      await saga.fail(saga.worker, parent);

      const retry = (await saga.retry(parent.task, { from: 0 })).data;
      assert.ok(await saga.isWaiting(retry.id));
      if (hasOwnUndo) assert.ok(await saga.isWaiting(await firstUndoOf(saga, parent.task)));
      else assert.equal(retry.waiting_for_cleanup.task_id, release.task.id);

      await act(saga.undoer, "complete", release);
      if (hasOwnUndo) assert.equal((await saga.undo()).step, "charge");
      assert.equal((await saga.worker.next()).task.id, retry.id);
    }
  });

  test("a cleanup starts with a warning only if it interrupts a worker without records", async () => {
    for (const isCancelled of [true, false]) {
      const saga = await newSaga({ records: null });
      const claim = await saga.claimed();
      await saga.post(claim, "cleanups", { step: "defer", capability: UNDO });
      await (isCancelled ? saga.cancel(claim.task) : saga.fail(saga.worker, claim));
      await saga.undo();
      assert.deepEqual(await saga.warnings(claim.task), isCancelled ? ["cleanup_started_early"] : []);
    }
  });

  function assertNeeded(answer, task) {
    assert.equal(answer.error?.code, "ERASURE_BLOCKED", answer.text);
    assert.deepEqual(answer.error.details.tasks_with_undos, [task.id]);
  }
  const remove = ({ fleet }, path) => fleet.node.request("DELETE", `/api/v1/${path}`, { key: fleet.client.key });

  test("a conversation or an end user cannot be deleted until the undos have run", async () => {
    const saga = await newSaga();
    const chat = new Chat(saga.fleet);
    for (const [terms, erase] of [
      [{}, () => chat.ask("DELETE")],
      [{ external_client: "visitor" }, () => remove(saga, "external-clients/visitor")],
    ]) {
      await chat.send("secret", terms);
      const claim = await saga.worker.next();
      await saga.run(claim, 1, "charge");
      assertNeeded(await erase(), claim.task);
      await saga.fail(saga.worker, claim);
      assertNeeded(await erase(), claim.task);
      assert.deepEqual(await saga.undo(), { step: "charge", key: "key of charge", finished: true, result: "charge" });
      assert.equal((await erase()).status, 200);
    }
  });

  test("a task cannot be deleted while its retry waits, or while its failed undo can be retried", async () => {
    const saga = await newSaga();
    const order = await failedOrder(saga);
    const retry = (await saga.retry(order, { from: 2 })).data;
    assertNeeded(await remove(saga, `tasks/${order.id}`), order);
    assert.ok(await saga.isWaiting(retry.id));
    await saga.cancel(retry);

    await saga.undo();
    const refund = await saga.undoer.next();
    await saga.fail(saga.undoer, refund);
    assertNeeded(await remove(saga, `tasks/${order.id}`), order);
    await saga.fleet.ok(saga.agent, `POST /${refund.task.id}/retry`, {});
    assert.equal(await saga.fleet.refusal(saga.agent, `DELETE /${refund.task.id}`), "ERASURE_BLOCKED");
    assert.equal((await saga.undo()).result, "charge");
    assert.equal((await remove(saga, `tasks/${order.id}`)).status, 200);
  });

  test("the erasure of a client waits for the undos of its tasks", async () => {
    const saga = await newSaga();
    const order = await failedOrder(saga);
    const { node, client, owner } = saga.fleet;
    const erase = () => node.request("DELETE", `/api/v1/agents/${client.id}`, { token: owner.token });
    assert.equal((await erase()).status, 202);
    await saga.undo();
    assert.equal((await saga.undo()).result, "charge");
    await until("the erasure has finished", async () => (await erase()).status !== 202);
    assert.equal((await saga.fleet.ask(owner, `GET /${order.id}`)).status, 404);
  });

  test("a client learns that another owner's undo has failed, but nothing about that owner's cleanups", async () => {
    const fleet = await world.fleet();
    const seller = Object.assign(await world.fleet(), { capability: fleet.capability });
    const saga = await sagaOf(seller);
    const order = await fleet.give({ audience: "anybody" });
    const claim = await saga.worker.next();
    await saga.post(claim, "cleanups", { step: "defer", capability: UNDO });
    await saga.run(claim, 1, "charge");
    await saga.fail(saga.worker, claim);
    await saga.fail(saga.undoer, await saga.undoer.next());
    await saga.fail(saga.undoer, await saga.undoer.next());
    assert.deepEqual(await fleet.ok(fleet.client, `GET /${order.id}/cleanups`), { cleanups: [] });
    const { warnings } = await fleet.show(order);
    assert.deepEqual(
      warnings.map(({ code }) => code),
      ["cleanup_failed"],
    );
    const refusal = await fleet.ask(fleet.client, `POST /${order.id}/retry`);
    assert.equal(refusal.error.field, "from");
    assert.doesNotMatch(JSON.stringify([warnings, refusal.error]), /charge/);
  });
});

describe("undos and retention", () => {
  const world = onQueues([`conversations.retention_ms=${DAY_MS}`, `tasks.retention_ms=${DAY_MS}`]);

  test("an idle conversation is kept while an undo of its turn is open", async () => {
    const saga = await sagaOf(await world.fleet());
    await new Chat(saga.fleet).send("order");
    const claim = await saga.worker.next();
    await saga.run(claim, 1, "charge");
    await saga.fail(saga.worker, claim);
    await act(saga.undoer, "release", await saga.undoer.next(), { sleep_ms: 1.5 * DAY_MS });
    await world.server.advanceClock(1.2 * DAY_MS, { purge: true });
    await world.advance(0.3 * DAY_MS);
    assert.equal((await saga.undo()).result, "charge");
  });

  for (const [kind, submit] of [
    ["task", (fleet) => fleet.give()],
    ["conversation", (fleet) => new Chat(fleet).send("order")],
  ]) {
    test(`a ${kind} is kept while its failed undo can be retried, and while that retry is open`, async () => {
      const saga = await sagaOf(await world.fleet());
      await submit(saga.fleet);
      const claim = await saga.worker.next();
      await saga.run(claim, 1, "charge");
      await saga.fail(saga.worker, claim);

      /** Lets the next undo sleep for some days, purges near the end of the sleep, and returns its next claim. */
      async function sleepThroughPurge(days) {
        await act(saga.undoer, "release", await saga.undoer.next(), { sleep_ms: days * DAY_MS });
        await world.server.advanceClock(days * DAY_MS - HOUR_MS, { purge: true });
        await world.advance(HOUR_MS);
        return saga.undoer.next();
      }

      const refund = await sleepThroughPurge(0.6);
      await saga.fail(saga.undoer, refund);
      await world.server.advanceClock(0.6 * DAY_MS, { purge: true });
      await saga.fleet.ok(saga.agent, `POST /${refund.task.id}/retry`);
      const retried = await sleepThroughPurge(1.5);
      assert.equal(retried.task.outcome.undoing.result, "charge");
    });
  }
});
