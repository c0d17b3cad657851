// The ways to queues beside the socket: REST, MCP, webhooks, groups at /v1, and the workers of the examples.

import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { once } from "node:events";
import { readFileSync } from "node:fs";
import http from "node:http";
import path from "node:path";
import { json } from "node:stream/consumers";
import { describe, test } from "node:test";
import { fileURLToPath } from "node:url";
import { Line } from "../harness/bare.mjs";
import { range } from "../harness/hosted-load.mjs";
import { becomes } from "../harness/hosted-world.mjs";
import { Hosting } from "../harness/hosting.mjs";
import { assertOnTime, IS_EXACT } from "../harness/exact-times.mjs";
import { onQueues } from "../harness/queues.mjs";
import { App } from "../harness/realtime.mjs";
import { binary, sleep, until } from "../harness/server.mjs";

const here = path.dirname(fileURLToPath(import.meta.url));
const source = (file) => readFileSync(path.join(here, "../..", file), "utf8");

describe("queues by REST, MCP, webhooks and example workers", () => {
  const world = onQueues(['webhooks.allow_private=["127.0.0.0/8"]']);

  test("a claim waits for a task, and none is lost to a caller that has gone", async () => {
    const fleet = await world.fleet();
    const [agent, times] = [await fleet.agent(), []];
    assert.deepEqual(await fleet.ok(agent, "POST /claim", { wait_ms: 50 }), []);
    for (const _ of range(5)) {
      const waiting = fleet.ok(agent, "POST /claim", { wait_ms: 30_000 });
      await sleep(100);
      const [task, began] = [await fleet.give(), Date.now()];
      assert.equal((await waiting)[0].task.id, task.id);
      times.push(Date.now() - began);
    }
    assertOnTime(times.sort((a, b) => a - b)[2], 50);
    const [caller, body] = [await Line.open(world.server), '{"wait_ms":30000}'];
    caller.write(
      `POST /api/v1/tasks/claim HTTP/1.1\r\nHost: localhost\r\nX-API-Key: ${agent.key}\r\nContent-Length: ${body.length}\r\n\r\n${body}`,
    );
    await sleep(300);
    await caller.hangUp();
    await fleet.give();
    assert.equal((await (await fleet.worker()).next()).task.tries, 0);
  });

  test("an unmodified MCP client submits, claims, emits and completes", async () => {
    const fleet = await world.fleet();
    const [client, worker] = await Promise.all(
      [fleet.client, await fleet.agent()].map(async (agent) => {
        const session = await world.connections.mcp(world.server, agent);
        return async (name, args) => (await session.callTool({ name, arguments: args })).structuredContent;
      }),
    );
    assert.deepEqual(await worker("claim_task", {}), { task: null });
    const waiting = worker("claim_task", { capability: fleet.capability, wait_seconds: 25 });
    const { id: task_id } = await client("submit_task", { capability: fleet.capability, input: "why?" });
    assert.equal((await waiting).task.input, "why?");
    await world.advance(200_000);
    assert.ok((await worker("renew_task", { task_id, message: "thinking" })).lease_expires_at);
    assert.deepEqual(await worker("task_emit_chunk", { task_id, content: "because" }), { seq: 1 });
    await worker("complete_task", { task_id, output: 42 });
    const done = await client("get_task", { task_id });
    assert.deepEqual([done.output, done.attempt, done.progress_message], [42, 1, "thinking"]);
    const task = await fleet.give();
    await worker("claim_task", {});
    assert.deepEqual(
      [await worker("release_task", { task_id: task.id }), (await fleet.show(task)).status],
      [{}, "pending"],
    );
  });

  test("webhooks hear of tasks that wait again, and of dead letters", async () => {
    const [fleet, heard] = [await world.fleet(), []];
    const receiver = http.createServer(async (request, response) =>
      response.end(String(heard.push((await json(request)).event))),
    );
    await once(receiver.listen(0, "127.0.0.1"), "listening");
    world.open.push(() => receiver.close());
    const body = {
      url: `http://127.0.0.1:${receiver.address().port}`,
      events: ["task.requeued", "task.dead_letter", "task.failed"],
    };
    await world.server.ok("POST", "/api/v1/webhooks", { key: fleet.client.key, body });
    await fleet.worker({ does: (claim, line) => line.say("fail", claim, { error: "no", retry_in_ms: 0 }) });
    await fleet.give({ tries_max: 2 });
    await becomes(() => heard.sort(), body.events.sort());
  });

  test("a hosted agent takes tasks, tries again after a throw, and stops when one is cancelled", async () => {
    const fleet = await world.fleet();
    const hosting = await Hosting.start(world.server, await fleet.agent(), { file: "provider.mjs" });
    world.open.push(() => hosting.kill());
    for (const task of await Promise.all(range(25).map(() => fleet.give({ input: {} })))) {
      await fleet.reaches(task, "completed");
      await becomes(() => hosting.logs.split(`task ${task.id}`).length, 2);
    }
    const failed = await fleet.reaches(await fleet.give({ input: { how: "fail" }, tries_max: 2 }), "failed");
    assert.match(failed.error.message, /attempt 2, .*out of ink/);
    const { id } = await fleet.give({ input: { how: "hang" } });
    await until("it has begun", () => hosting.logs.includes(`task ${id}`));
    await fleet.ok(fleet.client, `POST /${id}/cancel`);
    await until("it has stopped", () => hosting.logs.includes(`aborted ${id}`));
  });

  const WORKERS = {
    "examples/workers/worker.mjs": (code) => [
      process.execPath,
      "--input-type=module",
      "-e",
      code.replace('"phoenix"', '"phoenix-1.8.17"'),
    ],
    "examples/workers/worker.py": (code) => ["python3", "-c", code],
    "examples/workers/worker.rs": () => [
      path.join(process.env.TEST_RUST_AGENTS ?? path.join(path.dirname(binary()), "examples"), "worker"),
    ],
  };
  for (const [file, command] of Object.entries(WORKERS)) {
    test(`${file} is killed in mid-stream, and its next process finishes the task`, async () => {
      assert.ok(source(file).split("\n").length <= 40);
      const fleet = await world.fleet();
      const [agent, [program, ...args]] = [await fleet.agent(), command(source(file))];
      const env = {
        PATH: process.env.PATH,
        MUSTER_URL: world.server.url,
        MUSTER_KEY: agent.key,
        MUSTER_AGENT_ID: agent.id,
      };
      const start = () => {
        const child = spawn(program, args, { env, cwd: here, stdio: "ignore" });
        world.open.push(() => child.kill("SIGKILL"));
        return child;
      };
      const task = await fleet.give({ input: { text: "a b c d e f g h i j" } });
      const [reader, first] = [await world.connections.reader(world.server, fleet.client, task), start()];
      reader.channel.on("stream.restart", () => reader.chunks.splice(0));
      await until("it streams", () => reader.chunks.length >= 2);
      first.kill("SIGKILL");
      await once(first, "exit");
      const killed = Date.now();
      // scripts/bench times a socket's grace as it passes.
      if (!IS_EXACT || file.endsWith(".py")) {
        await world.advanceUntil(fleet, task, "pending", 10_000);
        // For so long its agent does not get the task again.
        await world.advance(31_000);
      }
      start();
      await until("another has it", async () => (await fleet.show(task)).attempt >= 2);
      assertOnTime(Date.now() - killed, 12_000);
      await becomes(
        () => [reader.text(), reader.ends[0]?.payload],
        ["A B C D E F G H I J ", { result: { words: 10 } }],
      );
    });
  }
});

describe("groups with slots at /v1", () => {
  const world = onQueues(["queue.grace_ms=300", "queue.open_per_owner_max=8"]);

  for (const history_messages of [undefined, 10]) {
    test(`each message is done by one member${history_messages ? ", on a channel with a history" : ""}`, async () => {
      const app = await App.make(world.server);
      await app.namespace("jobs", { groups: true, history_messages });
      const member = async (name, slots) => {
        const peer = await app.peer(name);
        world.open.push(() => peer.close());
        await peer.join("jobs", { group: "crew", slots });
        return peer;
      };
      const publish = (data) => app.call("POST", "/channels/jobs/publish", { data });
      const one = await member("one", 2);
      for (const data of range(3))
        assert.equal((await one.ask({ type: "publish", channel: "jobs", data })).type, "ack");
      const [first, second] = [await one.next("message"), await one.next("message")];
      await assert.rejects(one.next("message", 300));
      assert.deepEqual([first.data, first.delivery.attempt, second.seq], [0, 1, history_messages && 2]);
      for (const type of ["renew", "done"])
        assert.equal((await one.ask({ type, delivery: first.delivery })).type, "ack");
      assert.equal((await one.next("message")).data, 2);
      const two = await member("two", 5);
      assert.equal((await two.ask({ type: "done", delivery: second.delivery })).code, "claim_lost");
      await one.ask({ type: "release", delivery: second.delivery });
      assert.deepEqual((await two.next("message")).delivery, { ...second.delivery, attempt: 2 });
      await two.ask({ type: "done", delivery: { ...second.delivery, attempt: 2 } });
      await one.close();
      const taken = await two.next("message");
      assert.deepEqual([taken.data, (await two.ask({ type: "done", delivery: taken.delivery })).type], [2, "ack"]);
      await world.server.kill();
      await world.server.startAgain();
      assert.equal((await publish("while nobody is there")).status, 200);
      await until("the queue is full", async () => (await publish("more")).status === 429);
      const three = await member("three", 1);
      assert.equal((await three.next("message")).data, "while nobody is there");
      for (const wrong of [{ type: "done" }, { type: "subscribe", channel: "jobs", slots: 1 }])
        assert.equal((await three.ask(wrong)).code, "invalid_request");
    });
  }
});
