// A worker returns the tasks that were assigned to its socket, but whose handlers never began.

import assert from "node:assert/strict";
import { describe, test } from "node:test";
import { act } from "../harness/conversations.mjs";
import { onQueues } from "../harness/queues.mjs";

describe("tasks that a worker has not begun", () => {
  const world = onQueues(["queue.grace_ms=60000"]);
  const held = ({ task, attempt }) => ({ task_id: task.id, attempt });
  const release = (agent, connection, ...begun) =>
    world.server.request("POST", "/api/v1/unbegun-work", {
      key: agent.key,
      body: { connection, holding: begun.map(held) },
    });

  async function withTwoClaims() {
    const fleet = await world.fleet();
    const worker = await fleet.worker({ slots: 2 });
    await fleet.give({ tries_max: 1 });
    const begun = await worker.next();
    await fleet.give({ tries_max: 1 });
    return { fleet, worker, begun, unread: await worker.next(), connection: worker.ready.connection };
  }

  for (const isClosed of [true, false]) {
    test(`they use no try, and go to another worker, if the socket is ${isClosed ? "closed" : "open"}`, async () => {
      const { fleet, worker, begun, unread, connection } = await withTwoClaims();
      if (isClosed) worker.close();
      assert.deepEqual((await release(worker.agent, connection, begun)).data, { released: [unread.task.id] });

      const next = await (await fleet.worker({ agent: worker.agent })).next();
      assert.deepEqual([next.task.id, next.attempt, next.task.tries], [unread.task.id, 2, 0]);
      assert.deepEqual((await release(worker.agent, connection, begun)).data, { released: [] });
      assert.equal((await fleet.show(begun.task)).status, "in_progress");
    });
  }

  test("a claim that has moved to a newer socket stays there", async () => {
    const { fleet, worker, begun, unread, connection } = await withTwoClaims();
    worker.close();
    const rejoined = await fleet.worker({ agent: worker.agent, slots: 0, holding: [held(begun)] });
    assert.deepEqual((await release(worker.agent, connection)).data, { released: [unread.task.id] });
    await act(rejoined, "complete", begun);
  });

  test("another agent cannot release a socket's tasks", async () => {
    const { fleet, connection } = await withTwoClaims();
    const other = await fleet.agent();
    assert.deepEqual((await release(other, connection)).data, { released: [] });
    assert.equal((await release(other, "first")).error.details.field, "connection");
  });
});
