// Workers with names: what a timeline shows of them, which work returns to them, and what they learn of lost claims.

import assert from "node:assert/strict";
import { describe, test } from "node:test";
import { Chat, act } from "../harness/conversations.mjs";
import { onQueues } from "../harness/queues.mjs";

const STICKY_MS = 120_000;

describe("named workers", () => {
  const world = onQueues();

  /** Two processes of one agent. The first holds the task that `submit` creates. */
  async function pair({ submit = (fleet) => fleet.give(), ...ready } = {}) {
    const fleet = await world.fleet();
    const options = { agent: await fleet.agent(), sticky_ms: STICKY_MS, ...ready };
    const first = await fleet.worker({ name: "first", ...options });
    await submit(fleet);
    const claim = await first.next();
    assert.equal(claim.moved, undefined);
    const second = await fleet.worker({ name: "second", ...options });
    const setSlots = (slots) => first.push("work.ready", { slots, name: "first", sticky_ms: options.sticky_ms });
    /** The second worker gets a newer task, so it has passed over whatever was queued before. */
    async function assertSkipped() {
      const newer = await fleet.give();
      const next = await second.next();
      assert.equal(next.task.id, newer.id);
      await act(second, "complete", next);
    }
    await setSlots(0);
    return { fleet, first, second, claim, setSlots, assertSkipped };
  }

  const endings = {
    "a woken task": ({ first, claim }) => act(first, "release", claim, { sleep_ms: 0 }),
    "the next try": ({ first, claim }) => act(first, "fail", claim, { error: "busy", retry_in_ms: 0 }),
    "a retry": async ({ fleet, first, claim }) => {
      await act(first, "fail", claim, { error: "busy", retry: false });
      await fleet.ok(fleet.client, `POST /${claim.task.id}/retry`);
    },
    "a cleanup": async ({ fleet, first, claim }) => {
      await fleet.ok(first.agent, `POST /${claim.task.id}/cleanups`, { step: "a", capability: fleet.capability });
      await act(first, "complete", claim);
    },
    "the next turn": async ({ fleet, first, claim }) => {
      await act(first, "complete", claim);
      await new Chat(fleet).send("two");
    },
    "a turn that was held for long": async ({ fleet, first, claim }) => {
      await new Chat(fleet).send("two");
      await world.advance(STICKY_MS);
      await act(first, "complete", claim);
    },
  };
  const submit = (fleet) => new Chat(fleet).send("one");
  for (const [what, end] of Object.entries(endings))
    test(`${what} waits for its sticky worker, and blocks no other task`, async () => {
      const workers = await pair(what.includes("turn") ? { submit } : {});
      await end(workers);
      await workers.assertSkipped();
      await workers.setSlots(1);
      assert.equal((await workers.first.next()).moved, undefined);
    });

  for (const [when, free] of Object.entries({
    "its wait is over": () => world.advance(STICKY_MS),
    "its worker disconnects": (worker) => worker.close(),
    "its worker drains": (worker) => worker.push("work.ready", { slots: 0, name: "first" }),
  }))
    test(`a sticky task moves when ${when}`, async () => {
      const { first, second, claim, assertSkipped } = await pair();
      await act(first, "release", claim, { sleep_ms: 0 });
      await assertSkipped();
      await free(first);
      assert.equal((await second.next()).moved, true);
    });

  test("a released task does not wait, and its timeline names both workers", async () => {
    const { fleet, first, second, claim } = await pair();
    await act(first, "release", claim);
    assert.equal((await second.next()).moved, true);
    const timeline = await fleet.ok(fleet.client, `GET /${claim.task.id}/timeline`);
    assert.deepEqual(
      timeline.flatMap((entry) => entry.worker_name ?? []),
      ["first", "second"],
    );
  });

  test("without sticky, the next turn does not wait, and knows that it has moved", async () => {
    const workers = await pair({ submit, sticky_ms: undefined });
    await endings["the next turn"](workers);
    assert.equal((await workers.second.next()).moved, true);
  });

  test("another owner does not see a worker's name, and a bad name is refused", async () => {
    const fleet = await world.fleet();
    const agent = await fleet.agent({ owner: await world.server.user() });
    const worker = await fleet.worker({ agent, name: "host:1" });
    const { id } = await fleet.give({ provider_agent_id: agent.id });
    await worker.next();
    assert.match((await fleet.ask(agent, `GET /${id}/timeline`)).text, /host:1/);
    assert.doesNotMatch(JSON.stringify(await fleet.ok(fleet.client, `GET /${id}/timeline`)), /host:1/);
    for (const bad of [{ name: "" }, { name: "a\0" }, { name: "x".repeat(201) }, { sticky_ms: 1 }])
      assert.equal((await worker.push("work.ready", { slots: 1, ...bad })).field, "name");
  });

  test("a worker that reconnects learns why its claims have ended", async () => {
    const fleet = await world.fleet();
    const worker = await fleet.worker({ slots: 2 });
    const [cancelled, late] = [await fleet.give(), await fleet.give({ deadline_ms: 60_000 })];
    const holding = [await worker.next(), await worker.next()].map(({ task }) => ({ task_id: task.id, attempt: 1 }));
    await fleet.ok(fleet.client, `POST /${cancelled.id}/cancel`);
    await world.advance(60_000);
    const back = await fleet.worker({ agent: worker.agent, name: "back", holding });
    assert.deepEqual(back.ready.reasons, { [cancelled.id]: "cancelled", [late.id]: "deadline" });
    assert.deepEqual((await fleet.worker({ name: "stranger", holding })).ready.reasons, {});
  });
});
