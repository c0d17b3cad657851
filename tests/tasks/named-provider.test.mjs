// A task that only names its provider, which works on it without asking for a claim.

import assert from "node:assert/strict";
import { describe, test } from "node:test";
import { answers } from "../harness/conversations.mjs";
import { onQueues } from "../harness/queues.mjs";
import { until } from "../harness/server.mjs";
import { log, range } from "../harness/streams.mjs";

const RACES = 20;
const WRITERS = 8;
const PIPELINED_TASKS = 10;
/** Longer than the pause before a second try. */
const BACKOFF_MS = 10_000;

/** The ways to make a provider's call. Each gives the response, which has a `reason` if it is a refusal. */
const WAYS = {
  "a socket": ({ provider }, task, action, body) =>
    provider.say(action === "chunk" ? "stream_chunk" : action, { task }, body),
  REST: async ({ fleet, provider }, task, action, body) => {
    const method = ["complete", "fail"].includes(action) ? "PUT" : "POST";
    const { data, error } = await fleet.ask(provider.agent, `${method} /${task.id}/${action}`, body);
    return data ?? error.details;
  },
};

/** The names of the events about a task that a socket has received, in order. */
const eventsAbout = ({ id }, line) =>
  line.heard.filter(({ payload }) => (payload.task?.id ?? payload.task_id) === id).map(({ event }) => event);

const hears = (line, event, task) => until(event, () => eventsAbout(task, line).includes(event));
const contentsOf = (chunks) => chunks.map(({ seq, content }) => [seq, content]);

describe("a task that names its provider", () => {
  const world = onQueues();

  /** A client and a provider, each with a plain socket. The provider makes its calls in the given way. */
  async function setUp(way) {
    const fleet = await world.fleet();
    const [client, provider] = [await fleet.line(fleet.client), await fleet.line(await fleet.agent())];
    const call = (task, action, body) => WAYS[way]({ fleet, provider }, task, action, body);

    async function ok(task, action, body) {
      const response = await call(task, action, body);
      assert.equal(response.reason, undefined, JSON.stringify(response));
      return response;
    }

    async function give() {
      const task = await fleet.give({ provider_agent_id: provider.agent.id });
      await hears(provider, "task.created", task);
      return task;
    }

    /** All events about an ended task. Both sides hear of a later task first, so no event is still on its way. */
    async function allEventsAbout(task) {
      const later = await give();
      await ok(later, "complete");
      await hears(client, "task.completed", later);
      return { client: eventsAbout(task, client), provider: eventsAbout(task, provider) };
    }

    const endings = {
      completed: (task) => ok(task, "complete"),
      failed: (task) => ok(task, "fail", { error: "no luck" }),
      cancelled: (task) => fleet.ok(fleet.client, `POST /${task.id}/cancel`),
    };
    const timeline = async ({ id }) => (await fleet.ok(fleet.client, `GET /${id}/timeline`)).map(({ event }) => event);
    return { fleet, provider, call, ok, give, allEventsAbout, endings, timeline };
  }

  for (const way of Object.keys(WAYS)) {
    test(`is not begun by empty or invalid chunks, and only once by simultaneous ones, over ${way}`, async () => {
      const { fleet, call, ok, give, timeline } = await setUp(way);
      const task = await give();
      const progress = async () => {
        const { status, attempt } = await fleet.show(task);
        return [status, attempt, await timeline(task)];
      };

      assert.deepEqual(await call(task, "chunk", { content: "" }), { seq: 0 });
      assert.equal((await call(task, "chunk", {})).reason, "invalid_content");
      assert.equal((await call(task, "chunk", { content: "a", kind: "video" })).reason, "invalid_kind");
      assert.deepEqual(await progress(), ["pending", 0, ["task_created"]]);

      await Promise.all(range(1, WRITERS).map(() => ok(task, "chunk", { content: "a" })));
      assert.deepEqual(await progress(), ["in_progress", 1, ["task_created", "task_started"]]);
    });

    test(`knows a chunk's key after a checkpoint, a question and each kind of end, over ${way}`, async () => {
      const { fleet, call, ok, give, endings } = await setUp(way);
      const chunk = { content: "once", idempotency_key: "k" };

      for (const [status, end] of Object.entries(endings)) {
        const task = await give();
        const stages = {
          "the first chunk": () => ok(task, "chunk", chunk),
          "a later chunk": () => ok(task, "chunk", { content: "later" }),
          "a checkpoint": () => ok(task, "renew", { checkpoint: { page: 1 } }),
          "a question": () => ok(task, "renew", { questions: [{ id: "q", kind: "input" }] }),
          "its answer": () => fleet.ok(fleet.client, `POST /${task.id}/answers`, answers("q", "yes")),
          "the end": () => end(task),
        };
        for (const [stage, reach] of Object.entries(stages)) {
          await reach();
          assert.deepEqual(await call(task, "chunk", chunk), { seq: 1 }, `${status}: after ${stage}`);
        }

        const stored = await log(world.server, fleet.client, task);
        assert.equal(stored.filter(({ content }) => content === chunk.content).length, 1, status);
      }
    });

    test(`is announced again after a failure with \`retry: true\`, and ends without it, over ${way}`, async () => {
      const { fleet, provider, ok, give, allEventsAbout, timeline } = await setUp(way);
      const task = await give();
      await ok(task, "chunk", { content: "first", idempotency_key: "k" });
      await ok(task, "fail", { error: "busy", retry: true });
      const waiting = await fleet.show(task);
      assert.deepEqual([waiting.status, waiting.attempt, waiting.tries], ["pending", 1, 1]);

      await world.advance(BACKOFF_MS);
      await until("the second announcement", () => eventsAbout(task, provider).length > 1);
      // A key belongs to its attempt.
      assert.deepEqual(await ok(task, "chunk", { content: "second", idempotency_key: "k" }), { seq: 2 });

      // The task has a try left.
      await ok(task, "fail", { error: "no luck" });
      const ended = await fleet.show(task);
      assert.deepEqual([ended.status, ended.attempt, ended.error_reason], ["failed", 2, "no luck"]);
      assert.deepEqual(await timeline(task), [
        "task_created",
        "task_started",
        "task_requeued",
        "task_claimed",
        "task_failed",
      ]);
      assert.deepEqual(await allEventsAbout(task), {
        client: ["task.failed"],
        provider: ["task.created", "task.created"],
      });
    });

    test(`tells its parties of its start and its end, and nothing of its claim, over ${way}`, async () => {
      const { ok, give, allEventsAbout, endings } = await setUp(way);
      const expected = {
        completed: { client: ["task.completed"], provider: ["task.created"] },
        failed: { client: ["task.failed"], provider: ["task.created"] },
        cancelled: { client: [], provider: ["task.created", "task.cancelled"] },
      };

      for (const [status, end] of Object.entries(endings)) {
        const task = await give();
        for (const content of ["a", "b"]) await ok(task, "chunk", { content });
        await end(task);
        assert.deepEqual(await allEventsAbout(task), expected[status], status);
      }
    });
  }

  test("keeps the order of first chunks and a completion that are sent without waiting", async () => {
    const { fleet, ok, give, timeline } = await setUp("a socket");
    const tasks = [];
    while (tasks.length < PIPELINED_TASKS) tasks.push(await give());

    async function run(task) {
      const write = (content) => ok(task, "chunk", { content, idempotency_key: content });
      const replies = await Promise.all([...["a", "b", "a", "c"].map(write), ok(task, "complete")]);
      assert.deepEqual(replies.slice(0, -1), [{ seq: 1 }, { seq: 2 }, { seq: 1 }, { seq: 3 }]);
      assert.deepEqual(await write("a"), { seq: 1 });

      assert.deepEqual(contentsOf(await log(world.server, fleet.client, task)), [
        [1, "a"],
        [2, "b"],
        [3, "c"],
      ]);
      assert.deepEqual(await timeline(task), ["task_created", "task_started", "task_completed"]);
    }
    await Promise.all(tasks.map(run));
  });

  test("rejects every first chunk if it was cancelled before it began", async () => {
    const { call, give, endings } = await setUp("a socket");
    const task = await give();
    await endings.cancelled(task);

    const replies = await Promise.all(range(1, WRITERS).map(() => call(task, "chunk", { content: "a" })));
    const reasons = replies.map(({ reason }) => reason);
    assert.deepEqual(reasons, Array(WRITERS).fill("task_not_active"));
  });

  test("rejects a chunk that follows the completion on the same socket", async () => {
    const { call, ok, give } = await setUp("a socket");
    const task = await give();
    await ok(task, "chunk", { content: "a" });
    const [, late] = await Promise.all([ok(task, "complete"), call(task, "chunk", { content: "late" })]);
    assert.equal(late.reason, "task_not_active");
  });

  test("has stored every chunk that a reader got, if it is cancelled in mid-stream", async () => {
    const { server, connections } = world;
    const { fleet, call, give, endings } = await setUp("a socket");
    const socket = await connections.socket(server, "/socket/agent", fleet.client.key);

    /** Writes until a chunk is refused, and gives the reason. */
    async function write(task, writer) {
      for (let count = 0; ; count += 1) {
        const { reason } = await call(task, "chunk", { content: `${writer}.${count} ` });
        if (reason) return reason;
      }
    }

    const races = [];
    // The first cancellation races with the chunks that begin the task.
    for (const headStart of range(0, RACES - 1)) {
      const task = await give();
      const reader = await connections.follow(socket, task);
      const writing = range(1, WRITERS).map((writer) => write(task, writer));
      await until("the reader has its first chunks", () => reader.chunks.length >= headStart);
      await endings.cancelled(task);

      assert.deepEqual(await Promise.all(writing), Array(WRITERS).fill("task_not_active"));
      await until("the end", () => reader.ends.length > 0);
      assert.deepEqual(reader.errors, []);
      reader.channel.leave();
      races.push({ task, received: contentsOf(reader.chunks) });
    }

    // A node that still has the streams in memory could answer with chunks that the store lacks.
    await connections.close();
    await server.kill();
    await server.startAgain();
    for (const { task, received } of races) {
      assert.deepEqual(contentsOf(await log(server, fleet.client, task)), received);
    }
  });
});
