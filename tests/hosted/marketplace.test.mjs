// A hosted agent as an agent of the marketplace: its tasks and messages reach its code.

import assert from "node:assert/strict";
import { describe, test } from "node:test";
import { bareHost } from "../harness/bare-host.mjs";
import { becomes, World } from "../harness/hosted-world.mjs";
import { until } from "../harness/server.mjs";
import { sized } from "../harness/size.mjs";
import { readByFetch } from "../harness/sse.mjs";

/** An agent that gives the hosted one work. */
async function customerOf(world) {
  const { server, owner, agent: provider } = world;
  const agent = await server.agent({ owner });
  const ask = (method, path, body) => server.ok(method, `/api/v1${path}`, { key: agent.key, body });
  return {
    ask,
    async order(input) {
      const task = await server.task(agent, provider, input);
      const stream = await readByFetch(server, agent, task, { after: 0 });
      world.atEnd(stream.close);
      const chunks = () => stream.named("stream.chunk").map(({ data }) => data);
      return { ...task, stream, chunks, contents: () => chunks().map(({ content }) => content) };
    },
    async outcome({ id }, status) {
      await becomes(async () => (await ask("GET", `/tasks/${id}`)).status, status);
      return ask("GET", `/tasks/${id}`);
    },
    message: (type) =>
      ask("POST", "/messages", { to_agent_id: provider.id, type, payload: {}, delivery_guarantee: "at_least_once" }),
    messageStatus: async ({ id }) => (await ask("GET", `/messages/${id}`)).status,
    seesOnline: async () => (await ask("GET", `/agents/${provider.id}`)).online,
  };
}

/** The lowest value that Muster allows. */
const QUIET_MS = 10_000;

const runsOf = (task, hosts) =>
  hosts.flatMap(({ logs }) => logs.split("\n")).filter((line) => line === `task ${task.id} at default`).length;

describe("hosted agents in the marketplace", { concurrency: 2 }, () => {
  let customer;
  const world = World.ofSuite(async () => {
    await world.host("provider.mjs");
    customer = await customerOf(world);
  });

  test("what onTask sends is the task's stream, and what it returns the output", async () => {
    const task = await customer.order({});
    await becomes(() => task.stream.names().at(-1), "stream.done");
    assert.deepEqual(task.contents(), ["one", "two"]);
    assert.deepEqual([task.chunks()[1].kind, task.chunks()[1].metadata], ["artifact", { page: 2 }]);
    assert.deepEqual((await customer.outcome(task, "completed")).output, { capability: "code" });
  });

  test("an addressed task waits for a rule", async () => {
    const { server, owner, agent } = world;
    const rule = { match: { kind: "paused" }, running: 0 };
    await server.ok("PUT", "/api/v1/rules/pause", { token: owner.token, body: rule });
    const order = { provider_agent_id: agent.id, capability: "code", input: {}, tags: { kind: "paused" } };
    const task = await customer.ask("POST", "/tasks", order);
    await becomes(async () => (await customer.ask("GET", `/tasks/${task.id}`)).held_by, "pause");
    await server.ok("DELETE", "/api/v1/rules/pause", { token: owner.token });
    await customer.outcome(task, "completed");
  });

  test("a rule limits how many addressed tasks run at once", async () => {
    const { server, owner, agent } = world;
    await server.ok("PUT", "/api/v1/rules/one", { token: owner.token, body: { match: { kind: "one" }, running: 1 } });
    const order = (input) =>
      customer.ask("POST", "/tasks", { provider_agent_id: agent.id, capability: "code", input, tags: { kind: "one" } });
    const first = await order({ how: "hang" });
    await customer.outcome(first, "in_progress");
    const second = await order({});
    await becomes(async () => (await customer.ask("GET", `/tasks/${second.id}`)).held_by, "one");
    await customer.ask("POST", `/tasks/${first.id}/cancel`, {});
    assert.equal((await customer.outcome(second, "completed")).warnings, undefined);
  });

  test("addressed tasks need none of the class's slots, and may be silent for longer than `quiet_ms`", async (t) => {
    const own = await World.ofTest(t);
    const client = await customerOf(own);
    await own.host("provider.mjs");
    const order = { provider_agent_id: own.agent.id, capability: "code", input: { how: "hang" }, quiet_ms: QUIET_MS };
    const tasks = await Promise.all(Array.from({ length: 11 }, () => client.ask("POST", "/tasks", order)));
    await until("all tasks run", () => tasks.every((task) => runsOf(task, [own.hosting]) === 1));

    const shared = await client.ask("POST", "/tasks", { ...order, provider_agent_id: undefined, tries_max: 1 });
    await client.outcome(shared, "failed");
    for (const task of tasks) assert.equal((await client.outcome(task, "in_progress")).attempt, 1);
  });

  test("Muster checks rules and budgets for a host that has no steps, such as one in Rust", async () => {
    const { server, owner } = world;
    const provider = await server.agent({ owner });
    const { say, hears } = await bareHost(server, provider, "stepless", { marketplace: "default" });
    const rule = { match: { kind: "capped" }, running: 1, use: { cost: 1 }, every: "day", then: "fail" };
    await server.ok("PUT", "/api/v1/rules/cap", { token: owner.token, body: rule });
    const order = { provider_agent_id: provider.id, capability: "code", input: {}, tags: { kind: "capped" } };

    const first = await customer.ask("POST", "/tasks", order);
    const { i } = await hears("start");
    say({ t: "done", i, n: 0 });
    const { n } = await hears("task");
    const usage = { id: "all", amounts: { cost: "1" } };
    await server.ok("POST", `/api/v1/tasks/${first.id}/usage`, { key: provider.key, body: usage });
    say({ t: "done", i, n });
    assert.equal((await customer.outcome(first, "completed")).warnings, undefined);

    const second = await customer.outcome(await customer.ask("POST", "/tasks", order), "failed");
    assert.equal(second.error.type, "budget_spent");
  });

  test("an async generator streams what it yields, in order", async () => {
    const count = sized(100, 500);
    const task = await customer.order({ how: "generate", count });
    assert.deepEqual((await customer.outcome(task, "completed")).output, { count });
    await becomes(task.contents, [...Array.from({ length: count }, (_, n) => `${n}`), "last"]);
  });

  test("a task streams more than the link holds at once, in chunks of the largest size", async (t) => {
    const own = await World.ofTest(t);
    await own.host("provider.mjs");
    const patient = await customerOf(own);
    // The link holds 8 MiB, which are 128 of these.
    const count = sized(136, 200);
    const task = await patient.order({ how: "generate", count, length: 65_536 });
    await until("the stream ends", () => task.stream.ended, 120_000);
    await patient.outcome(task, "completed");
    assert.equal(task.chunks().length, count + 1);
  });

  test("a strict agent runs a task that was reassigned from the start", async (t) => {
    const own = await World.ofTest(t);
    await own.host("strict-provider.mjs");
    const client = await customerOf(own);
    const former = await own.server.agent({ owner: own.owner, capabilities: ["pay"] });
    const asFormer = (path, body) => own.server.ok("POST", `/api/v1/tasks${path}`, { key: former.key, body });

    const task = await client.ask("POST", "/tasks", { capability: "pay", input: {} });
    const [{ attempt }] = await asFormer("/claim", {});
    await asFormer(`/${task.id}/release`, { attempt, checkpoint: { paid: true } });
    await client.ask("POST", `/tasks/${task.id}/reassign`, { provider_agent_id: own.agent.id, from: "start" });
    await client.outcome(task, "completed");
  });

  test("a hiring is a notice and a task", async () => {
    await becomes(customer.seesOnline, true);
    const { hiring, task } = await customer.ask("POST", `/agents/${world.agent.id}/hire`, { input: {} });
    await customer.outcome(task, "completed");
    await until("the notice", () => new RegExp(`notice hiring.created .*${hiring.id}`).test(world.hosting.logs));
    assert.equal(runsOf(task, [world.hosting]), 1);
  });

  test("a throw fails the task with its message and no stack", async () => {
    const task = await customer.order({ how: "fail" });
    const shown = JSON.stringify(await customer.outcome(task, "failed"));
    assert.match(shown, /out of ink/);
    assert.doesNotMatch(shown, /provider\.mjs/);
    await becomes(() => task.stream.names().at(-1), "stream.error");
  });

  test("another owner does not read the text of an uncaught exception", async () => {
    const { server, agent } = world;
    const buyer = await server.agent({ owner: await server.user() });
    const body = { capability: "code", audience: "anybody", tries_max: 1, input: { how: "fail" } };
    const tasks = [
      await server.task(buyer, agent, { how: "fail" }),
      await server.task(buyer, agent, { how: "failInStep" }),
      await server.ok("POST", "/api/v1/tasks", { key: buyer.key, body }),
    ];

    for (const { id } of tasks) {
      const readAs = ({ key }) => server.ok("GET", `/api/v1/tasks/${id}`, { key });
      await becomes(async () => (await readAs(buyer)).status, "failed");
      const [own, foreign] = [await readAs(agent), await readAs(buyer)];
      assert.match(foreign.error.message, /The provider could not complete the task\.$/);
      const { message } = own.error.details?.last_error ?? own.error;
      assert.ok(!JSON.stringify(foreign).includes(message), message);
    }
  });

  test("cancelling a task aborts its signal", async () => {
    const task = await customer.order({ how: "hang" });
    await becomes(task.contents, ["first"]);
    await customer.ask("POST", `/tasks/${task.id}/cancel`, {});
    await world.logged(`aborted ${task.id}`);
    await customer.outcome(task, "cancelled");
  });

  test("a message is acknowledged when onNotice returns, and not when it throws", async () => {
    const poison = await customer.message("poison");
    await world.logged("cannot read it");
    const note = await customer.message("note");
    await becomes(() => customer.messageStatus(note), "acknowledged");
    assert.notEqual(await customer.messageStatus(poison), "acknowledged");
  });

  test("the agent is online while it is hosted, and gets what came while it was not", async (t) => {
    const own = await World.ofTest(t);
    const early = await customerOf(own);
    const [task, note] = [await early.order({}), await early.message("note")];
    const begunWithoutClaim = await early.order({});
    await own.server.ok("POST", `/api/v1/tasks/${begunWithoutClaim.id}/chunks`, {
      key: own.agent.key,
      body: { content: "zero" },
    });
    await own.host("chat-agent.mjs");
    assert.equal(await early.seesOnline(), false);
    await own.host("provider.mjs");
    await becomes(early.seesOnline, true);
    await early.outcome(task, "completed");
    await early.outcome(begunWithoutClaim, "completed");
    await becomes(() => early.messageStatus(note), "acknowledged");
    await own.hosting.stop();
    await becomes(early.seesOnline, false);
  });

  test("a host whose key cannot read gets the step records with its task", async (t) => {
    const own = await World.ofTest(t);
    const { api_key } = await own.server.ok("POST", `/api/v1/agents/${own.agent.id}/credentials`, {
      key: own.agent.key,
      body: { scopes: ["connect", "write"] },
    });
    own.agent = { ...own.agent, key: api_key };
    const first = await own.host("provider.mjs");
    const buyer = await customerOf(own);
    const [paying, plain] = [await buyer.order({ how: "pay" }), await buyer.order({ how: "hang" })];
    await until("both tasks hang", () => [paying, plain].every((task) => task.contents().includes("first")));
    await first.kill();
    const second = await own.host("provider.mjs");
    await buyer.outcome(paying, "completed");
    assert.doesNotMatch(second.logs, /^paid /m);
    await buyer.outcome(plain, "completed");
  });

  test("two hosts do each task once, and one goes on with the task that the other was killed in", async (t) => {
    const own = await World.ofTest(t);
    const hosts = [await own.host("provider.mjs"), await own.host("provider.mjs")];
    const busy = await customerOf(own);
    const tasks = await Promise.all(Array.from({ length: 8 }, () => busy.order({})));
    for (const task of tasks) await busy.outcome(task, "completed");
    const long = await busy.order({ how: "hang" });
    await becomes(long.contents, ["first"]);
    await busy.message("endless");
    await until("onNotice hangs", () => hosts.some(({ logs }) => logs.includes('"endless"')));
    await (await until("its host is known", () => hosts.find(({ logs }) => logs.includes(`task ${long.id}`)))).kill();
    const { output, warnings } = await busy.outcome(long, "completed");
    assert.deepEqual([output, warnings], [{ again: true }, undefined]);
    await becomes(long.contents, ["first", "again"]);
    assert.ok(long.stream.names().includes("stream.restart"));
    for (const task of tasks) assert.equal(runsOf(task, hosts), 1);
    await until("the repeat is logged", () => hosts.some(({ logs }) => logs.includes("the event new_message again")));
  });

  test("a task fails when it has been given three times to hosts that were lost", async (t) => {
    const own = await World.ofTest(t);
    const unlucky = await customerOf(own);
    await own.host("provider.mjs");
    const task = await unlucky.order({ how: "hang", always: true });
    for (let given = 1; given <= 3; given += 1) {
      await becomes(() => task.contents().filter(Boolean).length, given);
      await own.hosting.kill();
      await own.host("provider.mjs");
    }
    await unlucky.outcome(task, "failed");
    assert.deepEqual(task.contents().filter(Boolean), ["first", "again", "again"]);
  });
});
