// Typed parts in a task's stream, what a restart keeps of them, and checkpoints.

import assert from "node:assert/strict";
import { describe, test } from "node:test";
import { act, call, chunksOf, follow, STEP, textOf, typesOf, write } from "../harness/conversations.mjs";
import { said } from "../harness/mcp.mjs";
import { onQueues } from "../harness/queues.mjs";
import { assertRefused } from "../harness/rest.mjs";
import { until } from "../harness/server.mjs";

const PARTS = [
  { type: "reasoning", text: "hm", extra: { "ai-sdk": { signature: "s" } } },
  call("c1"),
  { type: "tool_result", call: "c1", output: null },
  { type: "file", url: "data:,x", media_type: "text/plain" },
  { type: "data", name: "weather", data: { degrees: 3 } },
  { type: "task", id: "t", name: "research", status: "running" },
  STEP,
  { type: "message", id: "m", text: "faster" },
  { type: "raw", protocol: "ag-ui", event: { type: "CUSTOM" } },
];

/** What a reader shows in the end. One that knows no parts discards everything at a restart. */
function shownText(events, readsParts) {
  let chunks = [];
  for (const [event, data] of events) {
    if (event === "stream.restart") chunks = chunks.filter(({ seq }) => readsParts && seq <= data.keep_seq);
    if (event === "stream.chunk") chunks.push(data);
  }
  return chunks.map(({ content }) => content).join("");
}

describe("parts", () => {
  const world = onQueues(["queue.grace_ms=200"]);
  async function claimed() {
    const fleet = await world.fleet();
    const worker = await fleet.worker();
    const task = await fleet.give();
    return { fleet, worker, task, claim: await worker.next() };
  }

  test("every type goes through every door, and the joined contents are the text alone", async () => {
    const { fleet, worker, task, claim } = await claimed();
    const reader = await world.connections.reader(world.server, fleet.client, task);
    const mcp = await world.connections.mcp(world.server, worker.agent);
    const doors = [
      (chunk) => act(worker, "stream_chunk", claim, chunk),
      (chunk) => fleet.ok(worker.agent, `POST /${task.id}/chunk`, chunk),
      (chunk) => fleet.ok(worker.agent, `POST /${task.id}/chunks`, chunk),
      async (chunk) =>
        assert.equal(
          said(await mcp.callTool({ name: "task_emit_chunk", arguments: { task_id: task.id, ...chunk } })).failed,
          false,
        ),
    ];
    for (const [n, send] of doors.entries()) {
      await send({ content: `${n}` });
      for (const part of PARTS) await send({ part });
    }
    await act(worker, "complete", claim);
    await until("the end", () => reader.ends.length);
    assert.equal(reader.text(), "0123");
    assert.deepEqual(
      reader.chunks.map(({ part }) => part),
      doors.flatMap(() => [undefined, ...PARTS]),
    );
  });

  test("a worker that is lost in its second step leaves the first to the next, and to every reader", async () => {
    const { fleet, worker, task, claim } = await claimed();
    const readers = [];
    async function addReaders() {
      for (const parts of [true, false]) {
        const events = await follow(fleet, fleet.client, `/tasks/${task.id}/stream?after=0&parts=${parts}`);
        readers.push([parts, () => events.events.map(({ event, data }) => [event, data])]);
        const socket = await world.connections.socket(world.server, "/socket/agent", fleet.client.key);
        const heard = [];
        socket.onMessage(({ event, payload }) => heard.push([event, payload]));
        await world.connections.follow(socket, task, { after_seq: 0, parts });
        readers.push([parts, () => heard]);
      }
    }
    await addReaders();
    await write(worker, claim, "Paying. ", call("c1"), { type: "tool_result", call: "c1", output: "paid" });
    await act(worker, "stream_chunk", claim, { part: STEP, checkpoint: { paid: true } });
    await write(worker, claim, "Lost", call("c2"));
    worker.close();

    const next = await fleet.worker();
    const again = await next.next();
    assert.deepEqual([again.attempt, again.checkpoint.state], [2, { paid: true }]);
    const history = () => fleet.ok(next.agent, `GET /${task.id}/history`).then(([own]) => own);
    assert.deepEqual(typesOf((await history()).parts), ["text", "tool_call", "tool_result", "step"]);
    await write(next, again, "Done.");
    await act(next, "complete", again);
    await addReaders();
    for (const [parts, events] of readers) {
      await until("the end", () => events().some(([event]) => event === "stream.done"));
      assert.equal(shownText(events(), parts), "Paying. Done.");
    }
    assert.equal(textOf(await history()), "Paying. Done.");
  });

  test("a worker that is lost right after a step causes no restart", async () => {
    const { fleet, worker, task, claim } = await claimed();
    await write(worker, claim, "a", STEP);
    worker.close();
    const next = await fleet.worker();
    await write(next, await next.next(), "b");
    assert.deepEqual(
      (await chunksOf(fleet, task)).map(({ content, restart }) => [content, restart]),
      [
        ["a", undefined],
        ["", undefined],
        ["b", undefined],
      ],
    );
  });

  test("a checkpoint reaches the next claim, and never the client", async () => {
    const { fleet, worker, task, claim } = await claimed();
    const client = await fleet.line(fleet.client);
    await act(worker, "renew", claim, { checkpoint: "secret 1" });
    await act(worker, "release", claim, { sleep_ms: 0 });
    const second = await worker.next();
    await fleet.ok(worker.agent, `POST /${task.id}/release`, { attempt: 2, sleep_ms: 0, checkpoint: "secret 2" });
    const third = await worker.next();
    assert.deepEqual([second.checkpoint.state, third.checkpoint.state], ["secret 1", "secret 2"]);
    await act(worker, "stream_chunk", third, { part: STEP, checkpoint: "secret 3" });
    const channel = await fleet.line(fleet.client, { topic: `task:${task.id}`, params: { replay: true } });
    const routes = await Promise.all(
      ["", "/stream", "/history", "/timeline"].map((route) => fleet.ok(fleet.client, `GET /${task.id}${route}`)),
    );
    assert.doesNotMatch(JSON.stringify([routes, channel.joined, channel.heard, client.heard]), /secret/);
  });

  test("a malformed part is refused by its field, and stores nothing", async () => {
    const { fleet, worker, task } = await claimed();
    for (const [field, chunk] of [
      ["part", { part: "step" }],
      ["part.type", { part: { type: "thought" } }],
      ["part.type", { part: { type: "answer", question: "q", value: true } }],
      ["part.id", { part: { type: "tool_call", name: "x" } }],
      ["part.arguments", { part: { ...call("c"), arguments: {} } }],
      ["part.output", { part: { type: "tool_result", call: "c" } }],
      ["content", { content: "x", part: STEP }],
      ["checkpoint", { content: "x", checkpoint: 1 }],
    ]) {
      const { error } = await fleet.ask(worker.agent, `POST /${task.id}/chunk`, chunk);
      assert.equal(error?.field, field, JSON.stringify([chunk, error]));
    }
    assert.deepEqual(await chunksOf(fleet, task), []);
  });

  test("a part may be as large as an input, and no larger", async () => {
    const { fleet, worker, task, claim } = await claimed();
    const reader = await world.connections.reader(world.server, fleet.client, task);
    const result = (bytes) => ({ part: { type: "tool_result", call: "c", output: "x".repeat(bytes) } });
    await fleet.ok(worker.agent, `POST /${task.id}/chunk`, result(8_000_000));
    await act(worker, "stream_chunk", claim, result(3_000_000));
    assertRefused(
      await fleet.ask(worker.agent, `POST /${task.id}/chunk`, result(8 * 1024 * 1024)),
      422,
      "VALIDATION_ERROR",
      { field: "part" },
    );
    await until("both are read", () => reader.chunks.length === 2);
    assert.deepEqual(
      reader.chunks.map(({ part }) => part.output.length),
      [8_000_000, 3_000_000],
    );
  });
});
