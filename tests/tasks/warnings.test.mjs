// The warnings of a task, as a worker without a library reports them, and the reason why a queued task has no worker.

import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { once } from "node:events";
import { describe, test } from "node:test";
import { cookieOf } from "../harness/admin.mjs";
import { muster } from "../harness/cli.mjs";
import { onCluster } from "../harness/cluster.mjs";
import { Chat, DAY_MS, act } from "../harness/conversations.mjs";
import { credit } from "../harness/money.mjs";
import { Fleet, onQueues } from "../harness/queues.mjs";
import { binary, until } from "../harness/server.mjs";
import { commit, record } from "../harness/step-records.mjs";

const warning = (code, message = "Something happened.") => ({ code, message, remedy: "Do this." });
const warn = (worker, claim, ...warnings) => act(worker, "renew", claim, { warnings });
const withoutTimes = ({ warnings }) => warnings.map(({ at: _, ...fields }) => fields);
const codesOf = ({ warnings = [] }) => warnings.map(({ code }) => code).join();

/** Waits until the client reads these codes, separated by commas. */
const explains = (fleet, { id }, codes, options) =>
  until(`the warnings are "${codes}"`, async () => {
    const task = await fleet.ok(fleet.client, `GET /${id}`, undefined, options);
    return codesOf(task) === codes && task;
  });

describe("stored warnings", () => {
  const world = onQueues();
  const counted = async (code) => {
    const { text } = await world.server.request("GET", "/metrics");
    return Number(new RegExp(`^muster_task_warnings_total\\{code="${code}"\\} (\\d+)`, "m").exec(text)?.[1]);
  };

  test("a warning is stored and counted once across attempts, and a retry starts without it", async () => {
    const fleet = await world.fleet();
    const worker = await fleet.worker({ records: { strict: true } });
    const task = await fleet.give();
    const warnings = [warning("usage_missing"), warning("my_own")];
    const otherBefore = await counted("other");

    const first = await worker.next();
    assert.equal(first.task.warnings, undefined);
    await warn(worker, first, ...warnings);
    assert.deepEqual(withoutTimes(await fleet.show(task)), warnings);
    await act(worker, "release", first, { delay_ms: 0 });

    const second = await worker.next();
    assert.equal((await worker.say("renew", first, { warnings: [warning("late")] })).reason, "claim_lost");
    assert.equal((await worker.say("renew", second, { warnings: [warning("A b")] })).reason, "invalid_payload");
    await warn(worker, second, ...warnings);
    await act(worker, "fail", second, { error: "no", retry: false });

    assert.deepEqual(withoutTimes(await fleet.show(task)), warnings);
    assert.deepEqual([await counted("usage_missing"), await counted("other")], [1, otherBefore + 1]);
    assert.equal(await counted("my_own"), Number.NaN);
    assert.equal((await fleet.ok(fleet.client, `POST /${task.id}/retry`)).warnings, undefined);
  });

  test("a task that is full of lesser warnings still takes a serious one", async () => {
    const fleet = await world.fleet();
    const worker = await fleet.worker();
    const task = await fleet.give();
    const claim = await worker.next();
    await warn(worker, claim, ...Array.from({ length: 16 }, (_, number) => warning(`lesser_${number}`)));
    await warn(worker, claim, warning("lesser"), warning("tool_repeated"), warning("tool_repeated", "Again."));

    const { warnings } = await fleet.show(task);
    assert.deepEqual([warnings.length, warnings.at(-1).code], [17, "tool_repeated"]);
  });

  test("the command and the console show a warning as text", async () => {
    const [fleet, { server }] = [await world.fleet(), world];
    const worker = await fleet.worker();
    const task = await fleet.give();
    await warn(worker, await worker.next(), warning("odd", "<img src=x>\nError"));

    const env = { MUSTER_URL: server.url, MUSTER_ADMIN_TOKEN: fleet.owner.token };
    const { stdout } = await muster(["task", "show", task.id], { env });
    assert.match(stdout, /^Warnings:\n<img src=x> Error Do this\. \[odd\]$/m);
    const headers = { cookie: await cookieOf(server, fleet.owner.token) };
    const { text } = await server.request("GET", `/console/tasks/${task.id}`, { headers });
    assert.match(text, /Warnings.*odd.*&lt;img src=x&gt; Error.*Do this\./s);
    assert.doesNotMatch(text, /<img src=x>/);
  });

  test("run prints the warnings of its task", async () => {
    const fleet = await world.fleet();
    await fleet.worker({
      async does(claim, worker) {
        await warn(worker, claim, warning("odd"));
        await act(worker, "complete", claim);
      },
    });
    const env = { MUSTER_URL: world.server.url, MUSTER_CLIENT_KEY: fleet.client.key };
    const { stderr } = await muster(["run", fleet.capability, "x"], { env });
    assert.match(stderr, /^Warning: Something happened\. Do this\. \[odd\]$/m);
  });

  test("a named provider can add a warning, whose text a buyer of another owner does not see", async () => {
    const [buyers, sellers] = [await world.fleet(), await world.fleet()];
    const seller = await sellers.agent();
    const task = await buyers.give({ provider_agent_id: seller.id, capability: sellers.capability });
    await sellers.ok(seller, `POST /${task.id}/renew`, { warnings: [warning("odd", "secret")] });
    await sellers.ok(seller, `PUT /${task.id}/complete`, { output: 1 });

    const report = ({ owner }) => world.server.ok("GET", `/api/v1/admin/tasks/${task.id}`, { token: owner.token });
    const [listed] = await buyers.ok(buyers.client, "GET");
    for (const seen of [await buyers.show(task), listed, await report(buyers)]) {
      assert.equal(codesOf(seen), "odd");
      assert.doesNotMatch(JSON.stringify(seen), /secret/);
    }
    for (const seen of [await sellers.ok(seller, `GET /${task.id}`), await report(sellers)]) {
      assert.equal(seen.warnings[0].message, "secret");
    }
  });

  test("a warning goes with its conversation", async () => {
    const fleet = await world.fleet();
    const worker = await fleet.worker();
    const chat = new Chat(fleet);
    const turn = await chat.send("Hello");
    const claim = await worker.next();
    await warn(worker, claim, warning("odd"));
    await act(worker, "complete", claim);

    await explains(fleet, turn, "odd");
    await chat.ok("DELETE");
    await explains(fleet, turn, "");
  });
});

describe("why a task has no worker", () => {
  const world = onQueues();

  test("the reason follows the workers that connect, and goes away while they are only busy", async () => {
    const [fleet, strangers] = [await world.fleet(), await world.fleet()];
    const capabilities = [fleet.capability, "another"];
    fleet.client = await fleet.agent({ capabilities });
    const [first, second] = [await fleet.give(), await fleet.give()];
    const delayed = await fleet.give({ delay_ms: 3_600_000 });
    const connect = async (options, code) => {
      await fleet.worker(options);
      await world.advance(1_000);
      return explains(fleet, second, code);
    };

    await connect({ agent: await fleet.agent({ capabilities }), capabilities: ["another"] }, "no_worker");
    assert.equal(codesOf(await fleet.show(delayed)), "");
    await connect({ agent: await strangers.agent({ capabilities }) }, "no_worker_other_owner");
    // The client leaves its own task to the other agent that has the capability.
    await connect({ agent: fleet.client }, "no_worker_other_owner");
    await connect({ min_price: "2" }, "no_worker_price");

    assert.equal((await connect({}, "")).status, "pending");
    await fleet.reaches(first, "in_progress");
  });

  test("a busy worker that only polls causes no warning", async () => {
    const fleet = await world.fleet();
    const poller = await fleet.agent();
    await fleet.give();
    const [claim] = await fleet.ok(poller, "POST /claim", { lease_ms: 600_000 });
    const waiting = [await fleet.give(), await fleet.give({ provider_agent_id: poller.id, priority: "urgent" })];
    await world.advance(1_000);
    for (const task of waiting) assert.equal(codesOf(await fleet.show(task)), "");

    await fleet.ok(poller, `PUT /${claim.task.id}/complete`, { output: 1 });
    for (const task of waiting) await explains(fleet, task, "no_worker");
  });

  test("run prints the reason once, and keeps waiting", async () => {
    const fleet = await world.fleet();
    const env = { MUSTER_URL: world.server.url, MUSTER_CLIENT_KEY: fleet.client.key };
    const command = spawn(binary(), ["run", fleet.capability, "x"], { env });
    world.open.push(() => command.kill());
    const closed = once(command, "close");
    let stderr = "";
    command.stderr.on("data", (data) => (stderr += data));

    await until("the reason", () => stderr.includes("[no_worker]"));
    await fleet.worker({ does: (claim, worker) => act(worker, "complete", claim) });
    assert.deepEqual(await closed, [0, null]);
    assert.equal(stderr.match(/No worker for/g).length, 1);
  });

  test("an allowlist, a handler's price and an absent provider are named", async () => {
    const fleet = await world.fleet();
    await credit(world.server, fleet.client, "10");
    const absent = await fleet.agent();
    const handlers = { [fleet.capability]: { price: "3" } };
    const seller = await fleet.agent();
    await world.server.ok("PUT", "/api/v1/agents/me", { key: seller.key, body: { handlers } });
    await fleet.worker({ agent: seller });
    const restricted = await fleet.give({ price: "3", agents: [absent.id] });
    const cheap = await fleet.give({ price: "2" });
    const addressed = await fleet.give({ provider_agent_id: absent.id, priority: "urgent" });

    await world.advance(1_000);
    await explains(fleet, restricted, "no_worker_allowed");
    await explains(fleet, cheap, "no_worker_price");
    // An agent without handlers may work without a connection, so its absence is reported later.
    assert.equal(codesOf(await fleet.show(addressed)), "");

    const plain = await fleet.give({ provider_agent_id: absent.id });
    await world.advance(30_000);
    for (const task of [addressed, plain]) await explains(fleet, task, "no_worker");
  });
});

describe("warnings about work that changes hands or never ends", () => {
  const world = onQueues();

  test("a key that is repeated for other work is rejected, even after its task has ended", async () => {
    const fleet = await world.fleet();
    const order = { key: "order-7", input: { a: 1, b: 2 } };
    const task = await fleet.give(order);
    assert.equal((await fleet.give({ ...order, input: { b: 2, a: 1 } })).id, task.id);

    await fleet.ok(fleet.client, `POST /${task.id}/cancel`);
    for (const other of [
      { input: { a: 2 } },
      { capability: "ship" },
      { provider_agent_id: (await fleet.agent()).id },
      { external_client: "bob" },
    ]) {
      const request = { capability: fleet.capability, ...order, ...other };
      const { status, error } = await fleet.ask(fleet.client, "POST", request);
      assert.deepEqual([status, error.code, error.details.task_id], [422, "IDEMPOTENCY_MISMATCH", task.id]);
    }
  });

  /** Gives a task back, and stops the worker from claiming it again. */
  async function leave(worker, claim) {
    await worker.push("work.ready", { slots: 0, records: {} });
    await act(worker, "release", claim);
  }

  test("a chunk's key cannot be reused, and a task cannot complete over output that a resuming attempt has left", async () => {
    const fleet = await world.fleet();
    const first = await fleet.worker();
    const task = await fleet.give();
    await leave(first, await first.next());
    const worker = await fleet.worker();
    const claim = await worker.next();
    const send = async (chunk) =>
      (await worker.say("stream_chunk", claim, { ...chunk, resume: true, idempotency_key: "1" })).reason;
    assert.deepEqual([await send({ content: "half a" }), await send({ content: "half a" })], [undefined, undefined]);
    for (const other of [{ content: "other" }, { part: { type: "reasoning", text: "half a" } }]) {
      assert.equal(await send(other), "idempotency_mismatch");
    }

    await leave(worker, claim);
    const last = await fleet.worker();
    assert.equal((await last.say("complete", await last.next())).reason, "invalid_payload");
    assert.equal((await fleet.show(task)).status, "in_progress");
  });

  test("a message's new task fails instead of repeating a removed handler's steps", async () => {
    const fleet = await world.fleet();
    const agent = await fleet.agent();
    const call = (caller, method, path, body) => world.server.ok(method, `/api/v1${path}`, { key: caller.key, body });
    const setHandler = (options) => call(agent, "PUT", "/agents/me", { handlers: { "on:note": options } });
    const serve = (records) => fleet.worker({ agent, capabilities: ["on:note"], slots: 2, records });
    const send = () => call(fleet.client, "POST", "/messages", { to_agent_id: agent.id, type: "note", payload: {} });
    const statusOf = async ({ id }) => (await call(fleet.client, "GET", `/messages/${id}`)).status;
    async function restart(worker, messages) {
      await setHandler(null);
      for (const message of messages) await until("the return", async () => (await statusOf(message)) === "queued");
      worker.close();
    }

    await setHandler({});
    const first = await serve({});
    const paid = await send();
    await commit(first, await first.next(), [record(1, "pay")]);
    const begun = await send();
    await first.next();
    await restart(first, [paid, begun]);

    await setHandler({});
    const second = await serve({});
    assert.equal((await second.next()).task.trigger.message_id, begun.id);
    await until("the stop", async () => (await statusOf(paid)) === "rejected");
    const [{ error, warnings }] = await fleet.ok(agent, "GET ?status=failed");
    assert.deepEqual([error.type, warnings], ["handler_restarted", undefined]);

    await fleet.ok(agent, `POST /${paid.id}/retry`);
    const resumed = await second.next();
    assert.equal(resumed.records.records[0].name, "pay");
    await act(second, "complete", resumed);
    assert.equal(await statusOf(paid), "acknowledged");
  });

  test("a task that names a provider fails after the default deadline, whether or not it has begun", async () => {
    const fleet = await world.fleet();
    const { agent } = await fleet.line(await fleet.agent());
    const order = (terms) => fleet.give({ provider_agent_id: agent.id, ...terms });
    const [pending, running, waiting] = [await order(), await order(), await order()];
    const longer = await order({ deadline_ms: 30 * DAY_MS });
    await fleet.ok(agent, `POST /${running.id}/chunk`, { content: "a" });
    const { attempt } = await fleet.ok(agent, `POST /${waiting.id}/claim`);
    await fleet.ok(agent, `POST /${waiting.id}/release`, { attempt, events: { go: 0 } });
    assert.equal(Date.parse(pending.deadline_at) - Date.parse(pending.created_at), 7 * DAY_MS);

    await world.advance(7 * DAY_MS - 60_000);
    assert.equal((await fleet.show(running)).status, "in_progress");
    await world.advance(60_000);
    for (const task of [pending, running, waiting]) {
      assert.equal((await fleet.reaches(task, "failed")).error.type, "deadline_exceeded");
    }
    assert.equal((await fleet.show(longer)).status, "pending");
  });

  test("an agent runs its own task if no other agent of its owner has the capability", async () => {
    const fleet = await world.fleet();
    const worker = await fleet.worker();
    const task = await fleet.ok(worker.agent, "POST", { capability: fleet.capability });
    const claim = await worker.next();
    assert.equal(claim.task.id, task.id);
    assert.equal((await worker.say("complete", claim, { output: 1 })).reason, undefined);
    assert.equal((await fleet.ok(worker.agent, `GET /${task.id}`)).status, "completed");
  });
});

describe("why a task has no worker, on a cluster", () => {
  const world = onCluster({ balancer: false });

  test("a node knows the versions and the load of another node's workers", async () => {
    const fleet = await Fleet.make(world.one, world.open);
    const old = await fleet.worker({ at: world.two, records: { version: 1 } });
    const task = await fleet.give();
    const claim = await old.next();
    await commit(old, claim, [record(1, "first")]);
    await old.push("work.ready", { slots: 1, records: { version: 2 }, holding: [] });
    await explains(fleet, task, "no_worker_version");

    await fleet.give();
    const busy = await old.next();
    await old.push("work.ready", {
      slots: 1,
      records: { version: 2, continues: [1] },
    });
    assert.equal((await explains(fleet, task, "")).status, "pending");
    await act(old, "complete", busy);
    assert.equal((await old.next()).task.id, task.id);
  });
});
