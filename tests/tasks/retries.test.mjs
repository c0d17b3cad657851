// How a task and its retries name each other, and which approvals the retry of a cancelled task may not reuse.

import assert from "node:assert/strict";
import { describe, test } from "node:test";
import { act, delegate, write } from "../harness/conversations.mjs";
import { onQueues } from "../harness/queues.mjs";
import { until } from "../harness/server.mjs";
import { commit, record } from "../harness/step-records.mjs";

const approved = (number, more) => record(number, "pay?", { kind: "approval", result: { value: true }, ...more });
const openStep = (number) => record(number, "ship", { status: "running", order: undefined });

describe("retries", () => {
  const world = onQueues();

  async function claimed(terms) {
    const fleet = await world.fleet();
    const worker = await fleet.worker({ records: {}, slots: 5 });
    const task = await fleet.give(terms);
    return {
      fleet,
      worker,
      task,
      claim: await worker.next(),
      cancel: () => fleet.ok(fleet.client, `POST /${task.id}/cancel`),
      retry: (body) => fleet.ask(fleet.client, `POST /${task.id}/retry`, body),
    };
  }

  /** Starts a child, and stores the parent's record of it. Gives the child's claim. */
  async function call(worker, parent, number, more) {
    const { id } = await delegate(worker, parent);
    const claim = await worker.next();
    const waiting = { kind: "call", status: "waiting", order: undefined, child: id, ...more };
    await commit(worker, parent, [record(number, "child", waiting)]);
    return claim;
  }

  const inheritedKinds = async (worker) => (await worker.next()).records?.records.map(({ kind }) => kind) ?? [];

  test("a failed task names its newest retry, and a retry names all earlier tasks", async () => {
    const { fleet, worker, task, claim, retry } = await claimed({ key: "order-7" });
    const fail = (failing) => act(worker, "fail", failing, { error: "no", retry: false });
    await fail(claim);
    assert.equal((await fleet.show(task)).latest_retry, undefined);

    const { data: first } = await retry();
    await fail(await worker.next());
    const { data: second } = await fleet.ask(fleet.client, `POST /${first.id}/retry`, { from: 0 });
    const last = await worker.next();
    assert.deepEqual([claim.task.earlier_task_ids, last.task.earlier_task_ids], [undefined, [task.id, first.id]]);
    await act(worker, "complete", last);

    const again = await fleet.give({ key: "order-7" });
    assert.deepEqual([again.id, again.existed, again.latest_retry], [task.id, true, second.id]);
    assert.equal((await fleet.show(task)).latest_retry, second.id);
  });

  test("the error of a cancellation names the task's retry", async () => {
    const { fleet, task, cancel, retry } = await claimed();
    await cancel();
    const { data } = await retry();
    const { error } = await fleet.ask(fleet.client, `POST /${task.id}/cancel`);
    assert.equal(error.code, "TASK_NOT_ACTIVE");
    assert.ok(error.message.includes(data.id), error.message);
  });

  test("a retry continues a background child, unless somebody had cancelled that child", async () => {
    for (const isCancelled of [true, false]) {
      const { fleet, worker, claim, retry } = await claimed();
      const child = await call(worker, claim, 1, { key: "/started:mail#1" });
      if (isCancelled) await fleet.ok(worker.agent, `POST /${child.task.id}/cancel`);
      await act(worker, "fail", claim, { error: "no", retry: false });
      await until("the child has ended", async () => (await fleet.show(child.task)).status === "cancelled");

      await retry();
      const { task } = await worker.next();
      const children = [{ task: { capability: fleet.capability, key: "mail" }, record: 1 }];
      const [created] = await fleet.ok(worker.agent, `POST /${task.id}/children`, { children });
      if (isCancelled) assert.deepEqual([created.child.id, created.child.status], [child.task.id, "cancelled"]);
      else assert.equal((await worker.next()).task.retry_of, child.task.id);
    }
  });

  test("a buyer cannot get a seller's step records by addressing the continued child to its own agent", async () => {
    const { fleet, worker, claim, retry } = await claimed();
    const sellers = await world.fleet();
    const seller = await sellers.worker({ records: {} });
    const order = { capability: sellers.capability, provider_agent_id: seller.agent.id };
    const { id } = await delegate(worker, claim, order);
    await commit(worker, claim, [record(1, "child", { kind: "call", status: "waiting", order: undefined, child: id })]);
    const sold = await seller.next();
    await commit(seller, sold, [record(1, "secret", { result: "recipe" })]);
    await act(seller, "fail", sold, { error: "no", retry: false });
    await act(worker, "fail", claim, { error: "no", retry: false });

    await retry();
    const parent = (await worker.next()).task;
    const create = (task) => fleet.ok(worker.agent, `POST /${parent.id}/children`, { children: [{ task, record: 1 }] });
    for (const provider_agent_id of [worker.agent.id, undefined]) {
      const [{ refusal }] = await create({ capability: fleet.capability, provider_agent_id });
      assert.match(refusal?.message ?? "", /another owner's workers/);
    }
    await create(order);
    assert.equal((await seller.next()).records.records[0].result, "recipe");
  });

  test("of simultaneous retries of a grandparent's retry and of an earlier grandchild, only one starts", async () => {
    const { fleet, worker } = await claimed();
    const fail = (claim) => act(worker, "fail", claim, { error: "no", retry: false });
    const retry = (agent, { task }) => fleet.ask(agent, `POST /${task.id}/retry`);

    for (let round = 0; round < 5; round += 1) {
      await fleet.give();
      const first = await worker.next();
      const child = await call(worker, first, 1);
      const grandchild = await call(worker, child, 1);
      for (const claim of [grandchild, child, first]) await fail(claim);
      await retry(fleet.client, first);
      const second = await worker.next();
      await fail(second);

      const results = await Promise.all([retry(fleet.client, second), retry(worker.agent, grandchild)]);
      assert.deepEqual(results.map(({ status }) => status).sort(), [201, 409]);
      await fail(await worker.next());
    }
  });

  test("a second retry with `from` is rejected until the first has ended", async () => {
    const { fleet, cancel, retry } = await claimed();
    await cancel();
    const { data: first } = await retry({ from: 0 });
    const { status, error } = await retry({ from: 0 });
    assert.deepEqual([status, error.code, error.details.task_id], [409, "TASK_NOT_ACTIVE", first.id]);

    await fleet.ok(fleet.client, `POST /${first.id}/cancel`);
    assert.equal((await retry({ from: 0 })).status, 201);
  });

  test("a parent and its child cannot be retried at once, in either order", async () => {
    for (const isParentFirst of [true, false]) {
      const { fleet, worker, task, claim } = await claimed();
      const child = await call(worker, claim, 1);
      for (const failing of [child, claim]) await act(worker, "fail", failing, { error: "no", retry: false });

      const [first, second] = isParentFirst ? [task, child.task] : [child.task, task];
      const retry = await fleet.ok(fleet.owner, `POST /${first.id}/retry`);
      const { status, error } = await fleet.ask(fleet.owner, `POST /${second.id}/retry`);
      assert.deepEqual([status, error.code], [409, "TASK_NOT_ACTIVE"]);
      assert.ok(error.message.includes(retry.id), error.message);
    }
  });

  test("of two retries that arrive together and overlap, exactly one is accepted", async () => {
    for (const isSameTask of [true, false, false, false]) {
      const { fleet, worker, task, claim } = await claimed();
      const child = await call(worker, claim, 1);
      for (const failing of [child, claim]) await act(worker, "fail", failing, { error: "no", retry: false });

      const retry = ({ id }) => fleet.ask(fleet.owner, `POST /${id}/retry`, isSameTask ? { from: 0 } : undefined);
      const answers = await Promise.all([retry(task), retry(isSameTask ? task : child.task)]);
      assert.deepEqual(answers.map(({ status }) => status).sort(), [201, 409], JSON.stringify(answers));
    }
  });

  async function cancelledWithCheckpoint() {
    const { worker, claim, cancel, retry } = await claimed();
    await act(worker, "renew", claim, { checkpoint: { sent: 3 } });
    await cancel();
    return { worker, retry };
  }

  test("a retry inherits the checkpoint, unless it has `from`", async () => {
    for (const [body, state] of [
      [undefined, { sent: 3 }],
      [{ from: "start" }, undefined],
    ]) {
      const { worker, retry } = await cancelledWithCheckpoint();
      assert.equal((await retry(body)).status, 201);
      assert.deepEqual((await worker.next()).checkpoint?.state, state);
    }
  });

  test("a retry needs `from` if the checkpoint has expired", async () => {
    const fleet = await world.fleet();
    const worker = await fleet.worker();
    const task = await fleet.give();
    const claim = await worker.next();
    await write(worker, claim, "three are sent");
    await act(worker, "renew", claim, { checkpoint: { sent: 3 } });
    await fleet.ok(fleet.client, `POST /${task.id}/cancel`);
    // The checkpoint's content expires with the stream.
    await world.server.advanceClock(25 * 3_600_000, { purge: true });

    const retry = (body) => fleet.ask(fleet.client, `POST /${task.id}/retry`, body);
    assert.match((await retry()).error.message, /checkpoint that has expired/);
    assert.equal((await retry({ from: "start" })).status, 201);
  });

  test("an approval inside a finished step or race needs `from`, and the number in the error asks again", async () => {
    for (const kind of ["step", "race"]) {
      const { worker, claim, cancel, retry } = await claimed();
      const outer = record(1, "ask", { kind, order: 2 });
      await commit(worker, claim, [outer, approved(2, { parent: 1, began: 0, order: 1 }), openStep(3)]);
      await cancel();

      const { error } = await retry();
      assert.deepEqual([error.details.field, error.details.from], ["from", 2]);
      assert.equal((await retry({ from: 2 })).status, 201);
      assert.deepEqual(await inheritedKinds(worker), [kind, "step"]);
    }
  });

  test("a later `from` keeps the approval, and so does the retry of a failed task", async () => {
    for (const isCancelled of [true, false]) {
      const { worker, claim, cancel, retry } = await claimed();
      await commit(worker, claim, [record(1, "ask", { order: 2 }), approved(2, { parent: 1, order: 1 }), openStep(3)]);
      await (isCancelled ? cancel() : act(worker, "fail", claim, { error: "no", retry: false }));
      assert.equal((await retry(isCancelled ? { from: "ship" } : {})).status, 201);
      assert.deepEqual(await inheritedKinds(worker), ["step", "approval", "step"]);
    }
  });

  test("an approval in a completed descendant needs `from`, unless the handler never sees its result", async () => {
    for (const [key, expected] of [
      ["/call:child#1", 2],
      ["/started:child#1", undefined],
    ]) {
      const { worker, claim, cancel, retry } = await claimed();
      await commit(worker, claim, [record(1, "look")]);
      const child = await call(worker, claim, 2, { key });
      const grandchild = await call(worker, child, 1);
      await commit(worker, grandchild, [approved(1)]);
      await act(worker, "complete", grandchild, { output: true });
      await act(worker, "complete", child, { output: true });
      await cancel();
      assert.equal((await retry()).error?.details.from, expected);
    }
  });

  test("a cancelled child needs `from` only if it would not ask again", async () => {
    for (const [records, expected] of [
      [[approved(1)], undefined],
      [[record(1, "ask", { order: 2 }), approved(2, { parent: 1, order: 1 })], 1],
    ]) {
      const { worker, claim, cancel, retry } = await claimed();
      await commit(worker, await call(worker, claim, 1), records);
      await cancel();
      assert.equal((await retry()).error?.details.from, expected);
    }
  });
});
