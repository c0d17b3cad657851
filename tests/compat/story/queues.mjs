// Queued tasks in every state.

import assert from "node:assert/strict";
import { assertSound, credit } from "../../harness/money.mjs";
import { Fleet, Line } from "../../harness/queues.mjs";
import { DAY_MS, HOUR_MS } from "../../harness/time.mjs";

export async function fillQueues(server, open) {
  const fleet = await Fleet.make(server, open, "research");
  const { client } = fleet;
  // Hidden from discovery, whose answer would depend on its being online.
  const worker = await fleet.agent({ name: "Researcher", more: { visible_to: "owner" } });
  await credit(server, client, "50");
  const give = async (more) => (await fleet.give({ input: { question: "é😀" }, price: "2", ...more })).id;
  const claimed = async (more) => {
    const id = await give(more);
    await fleet.ok(worker, `POST /${id}/claim`, { lease_ms: HOUR_MS });
    await fleet.ok(worker, `POST /${id}/chunk`, { content: "first words" });
    return id;
  };
  const ended = async (route, body, more) => {
    const id = await claimed(more);
    await fleet.ok(worker, route.replace(":id", id), body);
    return id;
  };

  const onSocket = await give();
  await (await fleet.worker({ agent: worker })).next();
  const error = { type: "QuotaError", message: "over the quota" };
  const tasks = {
    onSocket,
    leased: await claimed(),
    completed: await ended("PUT /:id/complete", { output: { answer: 42 } }),
    inReview: await ended("PUT /:id/complete", { output: "to be accepted" }, { review_ms: DAY_MS }),
    failed: await ended("PUT /:id/fail", { error, retry: false }),
    backingOff: await ended("PUT /:id/fail", { error, retry_in_ms: HOUR_MS }),
    deadLetter: await ended("PUT /:id/fail", { error }, { tries_max: 1 }),
    released: await ended("POST /:id/release", { delay_ms: 0 }),
    waiting: await give({ priority: "urgent", external_client: "bob" }),
    delayed: await give({ delay_ms: DAY_MS }),
    forAnybody: await give({ audience: "anybody", min_reputation: 1 }),
    named: await give({ provider_agent_id: worker.id, deadline_ms: DAY_MS, lease_ms: HOUR_MS }),
    cancelled: await give(),
  };
  await fleet.ok(client, `POST /${tasks.cancelled}/cancel`);
  await fleet.ok(worker, `POST /${tasks.leased}/renew`, { percent: 40, message: "reading" });

  const paths = Object.values(tasks).flatMap((id) => [
    `/tasks/${id}`,
    `/tasks/${id}/timeline`,
    `/tasks/${id}/payments`,
    `/tasks/${id}/stream?after=0`,
  ]);
  return {
    who: { asker: { id: client.id, key: client.key }, researcher: { id: worker.id, key: worker.key } },
    asked: [...paths, "/tasks/dead-letters", "/ledger/balance"].map((path) => ["asker", path]),
    unfinished: tasks,
  };
}

export async function continueQueues(server, { asker, researcher }, tasks) {
  const call = (who, method, path, body = {}) => server.ok(method, `/api/v1/tasks${path}`, { key: who.key, body });
  const status = async (id) => (await server.ok("GET", `/api/v1/tasks/${id}`, asker)).status;

  const line = await Line.open(server, researcher);
  const ready = await line.push("work.ready", { slots: 0, holding: [{ task_id: tasks.onSocket, attempt: 1 }] });
  assert.deepEqual(ready.lost, [], "a socket's claim survives");
  await line.push("task.complete", { task_id: tasks.onSocket, attempt: 1, output: "done" });
  line.close();
  assert.equal(await status(tasks.onSocket), "completed");

  assert.equal((await call(researcher, "POST", `/${tasks.leased}/chunk`, { content: "more" })).seq, 2);
  await call(researcher, "PUT", `/${tasks.leased}/complete`, { output: "done" });
  await call(asker, "POST", `/${tasks.inReview}/accept`);
  const retried = await call(asker, "POST", `/${tasks.deadLetter}/retry`);

  const claims = await call(researcher, "POST", "/claim", { max: 10 });
  const claimable = [tasks.released, tasks.waiting, tasks.forAnybody, tasks.named, retried.id];
  assert.deepEqual(claims.map(({ task }) => task.id).sort(), claimable.sort());
  await assertSound(server);
}
