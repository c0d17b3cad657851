// Rules: how many tasks run at once and start in a time, pauses, and turns by tag. The store's own tests simulate crashes.

import assert from "node:assert/strict";
import { describe, test } from "node:test";
import { cookieOf, list, submit } from "../harness/admin.mjs";
import { muster } from "../harness/cli.mjs";
import { act, answers, approval, Chat, delegate, idsOf } from "../harness/conversations.mjs";
import { inBatches, range } from "../harness/hosted-load.mjs";
import { becomes } from "../harness/hosted-world.mjs";
import { modern } from "../harness/mcp.mjs";
import { onQueues } from "../harness/queues.mjs";
import { assertRefused } from "../harness/rest.mjs";
import { Rules } from "../harness/rules.mjs";
import { Schedules } from "../harness/schedules.mjs";

const of = (org, more) => ({ tags: { org }, ...more });
const assertFull = (answer) => assertRefused(answer, 409, "OPEN_LIMIT_REACHED");
const trySubmit = (fleet, more) => fleet.ask(fleet.client, "POST", { capability: fleet.capability, ...more });

describe("rules", () => {
  const world = onQueues();
  async function ruled(all) {
    const fleet = await world.fleet();
    const rules = new Rules(fleet);
    for (const [name, rule] of Object.entries(all)) await rules.set(name, rule);
    const isHeld = (task, rule) => becomes(async () => (await fleet.show(task)).held_by, rule);
    const giveInOrder = async (terms) => {
      const tasks = [];
      for (const one of terms) tasks.push(await fleet.give(one));
      return tasks;
    };
    return { fleet, rules, isHeld, giveInOrder };
  }

  test("let each value of a tag run so many at once, and the end of a claim frees the next", async () => {
    const { fleet, rules, isHeld, giveInOrder } = await ruled({
      each: { per: "org", running: 1, exceptions: { big: { running: 2 } } },
    });
    const worker = await fleet.worker({ slots: 20 });
    const tasks = await giveInOrder([of("a"), of("big"), of("big"), {}, of("a"), of("a"), of("big"), {}]);
    const claims = await inBatches(4, () => worker.next());
    assert.deepEqual(idsOf(claims.map(({ task }) => task)).sort(), idsOf(tasks.slice(0, 4)).sort());
    for (const task of tasks.slice(4)) await isHeld(task, "each");
    assert.deepEqual((await fleet.show(tasks[4])).waiting_for, ["rule"]);
    assert.deepEqual(await rules.use("each"), { running: 4, held: 4, used: null });
    assert.deepEqual(await rules.use("each", "a"), { running: 1, held: 2, used: null });
    await act(worker, "complete", { task: tasks[0], attempt: 1 });
    assert.equal((await worker.next()).task.id, tasks[4].id);
    await fleet.ok(fleet.client, `POST /${tasks[4].id}/cancel`);
    assert.equal((await worker.next()).task.id, tasks[5].id);
    assert.deepEqual(worker.all("task.assigned"), []);
  });

  test("count no task that is parked or delayed, so a parent never blocks its child", async () => {
    const { fleet, rules, isHeld } = await ruled({ one: { running: 1 } });
    const worker = await fleet.worker({ slots: 5 });
    await fleet.give({ delay_ms: 3_600_000 });
    const parent = await fleet.give();
    const claim = await worker.next();
    const child = await delegate(worker, claim);
    await becomes(async () => (await fleet.ok(worker.agent, `GET /${child.id}`)).held_by, "one");
    await act(worker, "release", claim, { questions: [approval("q")] });
    const ofChild = await worker.next();
    assert.equal(ofChild.task.id, child.id);
    await fleet.ok(fleet.client, `POST /${parent.id}/answers`, answers("q", true));
    await isHeld(parent, "one");
    await act(worker, "complete", ofChild);
    await act(worker, "complete", await worker.next());
    assert.deepEqual(await rules.use("one"), { running: 0, held: 0, used: null });
  });

  test("admit a task together or not at all", async () => {
    const { fleet, rules, isHeld } = await ruled({
      all: { running: 1 },
      starts: { use: { tasks: 5 }, every_ms: 3_600_000 },
      stop: { match: { org: "a" }, running: 0 },
    });
    const worker = await fleet.worker({ slots: 5 });
    await isHeld(await fleet.give(of("a")), "stop");
    const other = await fleet.give(of("b"));
    assert.equal((await worker.next()).task.id, other.id);
    assert.equal((await rules.use("starts")).used.tasks, "1");
  });

  test("take an expired claim's place back, and its worker needs one to carry on", async () => {
    const { fleet, rules } = await ruled({ one: { running: 1 } });
    const [slow, task] = [await fleet.agent(), await fleet.give({ lease_ms: 5_000 })];
    const [{ attempt }] = await fleet.ok(slow, "POST /claim");
    await rules.set("one", { running: 0 });
    await world.advanceUntil(fleet, task, "pending", 6_000);
    assert.equal((await rules.use("one")).running, 0);
    assert.equal(await fleet.refusal(slow, `POST /${task.id}/renew`, { attempt }), "CLAIM_LOST");
    assert.equal(await fleet.refusal(await fleet.agent(), `POST /${task.id}/claim`), "HELD_BY_RULE");
    await rules.set("one", { running: 1 });
    await fleet.ok(slow, `POST /${task.id}/renew`, { attempt });
    assert.equal((await rules.use("one")).running, 1);
  });

  test("let so many start in a window that slides, and count no second claim", async () => {
    const { fleet, rules, isHeld, giveInOrder } = await ruled({ rate: { use: { tasks: 2 }, every_ms: 3_600_000 } });
    const worker = await fleet.worker({ slots: 5 });
    await fleet.give();
    await act(worker, "release", await worker.next(), { sleep_ms: 1 });
    await act(worker, "complete", await worker.next());
    await world.advance(1_800_000);
    const [, third, fourth] = await giveInOrder([{}, {}, {}]);
    await act(worker, "complete", await worker.next());
    await isHeld(third, "rate");
    await world.advance(1_801_000);
    assert.equal((await worker.next()).task.id, third.id);
    await isHeld(fourth, "rate");
    assert.deepEqual(await rules.use("rate"), { running: null, held: 1, used: { tasks: "2" } });
  });

  test("apply at once when they change, count the claims from before, and interrupt none", async () => {
    const { fleet, rules, isHeld, giveInOrder } = await ruled({});
    const worker = await fleet.worker({ slots: 2 });
    const tasks = await giveInOrder([{}, {}, {}, {}, {}]);
    const claims = [await worker.next(), await worker.next()];
    assert.equal((await rules.set("some", { running: 1 })).in_use.running, 2);
    await worker.push("work.ready", { slots: 9 });
    await act(worker, "complete", claims[0]);
    for (const task of tasks.slice(2)) await isHeld(task, "some");
    await rules.set("some", { running: 2 });
    assert.equal((await worker.next()).task.id, tasks[2].id);
    await isHeld(tasks[3], "some");
    await rules.delete("some");
    for (const task of tasks.slice(3)) await fleet.reaches(task, "in_progress");
    await act(worker, "complete", claims[1]);
  });

  test("hold only their owner's tasks, turns among them, and say so in the timeline and at the deadline", async () => {
    const name = "incident / Zoë?";
    const { fleet, isHeld } = await ruled({ [name]: { running: 0 } });
    const other = await world.fleet(fleet.capability);
    const foreign = await other.worker();
    await other.give();
    await foreign.next();
    await fleet.worker();
    await isHeld(await new Chat(fleet).send("Hi"), name);
    const task = await fleet.give({ deadline_ms: 60_000 });
    await isHeld(task, name);
    assert.equal((await list(world.server, fleet.owner, "tasks", { status: "held" })).length, 2);
    const { error } = await world.advanceUntil(fleet, task, "failed", 61_000);
    assert.equal(error.details.rule, name);
    assert.match(JSON.stringify(await fleet.ok(fleet.client, `GET /${task.id}/timeline`)), /task_held.*incident/);
    const headers = { cookie: await cookieOf(world.server, fleet.owner.token) };
    const { text } = await world.server.request("GET", `/console/tasks/${task.id}`, { headers });
    assert.match(text, /for a rule[^]*Zoë/);
  });

  test("hold a task that names its provider, and count it from its announcement if the provider has no pool", async () => {
    const { fleet, rules, isHeld } = await ruled({ stop: { running: 0 } });
    const [told, pooled] = [await fleet.line(await fleet.agent()), await fleet.worker()];
    const named = ({ agent }, terms) => fleet.give({ provider_agent_id: agent.id, ...terms });
    await isHeld(await named(pooled), "stop");
    await rules.set("stop", { running: 1 });
    const claim = await pooled.next();

    const tasks = [await named(told), await named(told, { deadline_ms: 600_000 })];
    for (const task of tasks) await isHeld(task, "stop");
    assert.deepEqual(told.all("task.created"), []);
    await act(pooled, "complete", claim);

    for (const { id } of tasks) {
      assert.equal((await told.next("task.created")).task.id, id);
      assert.equal((await rules.use("stop")).running, 1);
      await fleet.ok(told.agent, `POST /${id}/chunk`, { content: "a" });
      assert.deepEqual(told.all("task.created"), []);
      await fleet.ok(told.agent, `PUT /${id}/complete`, { output: 1 });
    }
    assert.equal((await rules.use("stop")).running, 0);
  });

  test("let the values of a tag take turns, however many end users each has", async () => {
    const { fleet, giveInOrder } = await ruled({ turns: { per: "org", fair: true } });
    await inBatches(30, (n) => fleet.give(of("big", { external_client: `u${n}` })));
    await giveInOrder(range(3).map(() => of("small")));
    const order = [];
    await fleet.worker({ does: (claim, line) => order.push(claim.task.tags.org) && line.say("complete", claim) });
    await becomes(() => order.length, 33);
    assert.ok(order.lastIndexOf("small") <= 6, `${order}`);
  });

  test("limit open tasks for each value, counting earlier and parked tasks but not children", async () => {
    const { fleet, rules } = await ruled({});
    const worker = await fleet.worker();
    const first = await fleet.give(of("a"));
    const claim = await worker.next();
    await delegate(worker, claim);
    const rule = { match: { capability: fleet.capability }, per: "org", open: 1, exceptions: { big: { open: 2 } } };
    assert.equal((await rules.set("jobs", rule)).in_use.open, 1);
    await delegate(worker, claim);
    await act(worker, "release", claim, { questions: [approval("q")] });
    const { error } = await trySubmit(fleet, of("a"));
    assert.deepEqual([error.code, error.details.rule, error.details.open], ["OPEN_LIMIT_REACHED", "jobs", 1]);
    await inBatches(2, () => fleet.give(of("big")));
    assertFull(await trySubmit(fleet, of("big")));
    await fleet.give(of("big", { capability: "other" }));
    await fleet.ok(fleet.client, `POST /${first.id}/cancel`);
    await fleet.give(of("a"));
    assert.equal((await rules.use("jobs", "big")).open, 2);
    assert.equal((await rules.set("jobs", { open: 1 })).in_use.open, 4);
    await rules.delete("jobs");
    await fleet.give(of("a"));
  });

  test("limit open tasks however they are submitted, but accept a repeated key", async () => {
    const { fleet, rules } = await ruled({ one: { open: 1 } });
    const [{ client, capability, owner }, provider] = [fleet, await fleet.agent()];
    const kinds = [{}, { input: "x".repeat(70_000) }, { provider_agent_id: provider.id }];
    let ended;
    for (const [n, kind] of kinds.entries()) {
      const task = await fleet.give({ ...kind, key: `key-${n}` });
      assert.equal((await fleet.give({ ...kind, key: `key-${n}` })).id, task.id);
      for (const other of kinds) assertFull(await trySubmit(fleet, { ...other, key: `key-${n + 1}` }));
      ended = await fleet.ok(client, `POST /${task.id}/cancel`);
    }
    await fleet.give();
    assertFull(await fleet.ask(client, `POST /${ended.id}/retry`));
    assertFull(await new Chat(fleet).trySend("Hi"));
    const post = (path, who, body) => world.server.request("POST", `/api/v1/${path}`, { ...who, body });
    // A hiring of an offline agent fails at once, and so is never open.
    await fleet.line(provider);
    assertFull(
      await post(`agents/${provider.did}/hire`, { token: owner.token }, { capability, client_agent_id: client.id }),
    );
    assertFull(
      await post(
        "messages",
        { key: client.key },
        { to_agent_id: provider.id, type: "task_handoff", payload: { task: { capability } } },
      ),
    );
    const byMcp = await modern(world.server, client, "tools/call", { name: "submit_task", arguments: { capability } });
    assert.match(byMcp.text, /limits open tasks/);
    const line = await fleet.line(client);
    const twins = await inBatches(4, () => line.push("task.create", { capability, key: "twin" }));
    assert.deepEqual(
      twins.map(({ reason }) => reason),
      Array(4).fill("open_limit_reached"),
    );
    const schedules = new Schedules(fleet);
    await schedules.set("nightly", { cron: "@yearly" });
    assert.match((await schedules.ok("POST", "/nightly/run")).reason, /^open_limit_reached/);
    assert.equal((await rules.use("one")).open, 1);
    assert.equal((await fleet.ok(client, "GET ?status=pending")).length, 1);
  });

  test("let a turn take the place of the one that it cancels, and never lose a posted turn", async () => {
    const { fleet, rules } = await ruled({ one: { per: "conversation", open: 1 } });
    const chat = new Chat(fleet);
    await chat.send("First");
    assertFull(await chat.trySend("Queued"));
    await chat.send("Second", { if_busy: "interrupt" });
    await chat.send("Edited", { previous_task_id: null });
    const worker = await fleet.worker();
    await act(worker, "release", await worker.next(), { questions: [approval("q")] });
    const turn = await chat.send("Never mind");
    await worker.next();
    await fleet.ok(worker.agent, `POST /${turn.id}/turns`, { instruction: "Report", key: "report" });
    await new Chat(fleet, "other").send("Hi");
    assert.equal((await rules.use("one", turn.conversation_id)).open, 2);
  });

  test("warn if a new per tag grants a budget again", async () => {
    const budget = { use: { cost: 5 }, every: "month", then: "fail" };
    const { rules } = await ruled({ budget });
    assert.match((await rules.set("budget", { ...budget, per: "org" })).warnings[0], /no longer counts/);
    assert.equal((await rules.set("budget", { ...budget, per: "org" })).warnings, undefined);
  });

  test("of a seller hold each buyer's orders, without telling the buyer their names", async () => {
    const { fleet, rules } = await ruled({ secret: { per: "buyer", running: 1 } });
    const worker = await fleet.worker({ slots: 9 });
    const [busy, other] = [await world.fleet(), await world.fleet()];
    const order = (buyers) => buyers.give({ capability: fleet.capability, provider_agent_id: worker.agent.id });

    await order(busy);
    const first = await worker.next();
    const waiting = await order(busy);
    await becomes(async () => (await busy.show(waiting)).held_by, "@provider");
    const unaffected = await order(other);
    assert.equal((await worker.next()).task.id, unaffected.id);
    assert.equal((await rules.use("secret", busy.owner.id)).running, 1);

    await act(worker, "complete", first);
    assert.equal((await worker.next()).task.id, waiting.id);
  });

  test("of a seller leave a public task to other sellers, until the seller has room", async () => {
    const { fleet, rules } = await ruled({});
    const [limited, buyers] = [await fleet.worker({ slots: 9 }), await world.fleet()];
    const offer = () => buyers.give({ capability: fleet.capability, audience: "anybody" });
    await offer();
    const first = await limited.next();
    await rules.set("one", { running: 1 });

    const [second, third] = [await offer(), await offer()];
    assert.equal(await fleet.refusal(limited.agent, `POST /${second.id}/claim`), "HELD_BY_RULE");
    const rival = await (await world.fleet(fleet.capability)).worker();
    assert.equal((await rival.next()).task.id, second.id);
    assert.deepEqual(limited.all("task.assigned"), []);

    await act(limited, "complete", first);
    assert.equal((await limited.next()).task.id, third.id);
  });

  test("are refused if they would not do what they say", async () => {
    const { rules } = await ruled({});
    assertRefused(await rules.ask("PUT", "a", { use: { tasks: 1 } }), 422, "VALIDATION_ERROR", { field: "every_ms" });
    assert.match((await rules.ask("PUT", "a", { runing: 1 })).text, /running/);
    assert.equal((await rules.ask("DELETE", "a")).status, 404);
  });

  test("are set and listed by the commands, and the console pauses a queue", async () => {
    const [{ fleet, isHeld }, { server }] = [await ruled({}), world];
    const env = { MUSTER_URL: server.url, MUSTER_ADMIN_TOKEN: server.adminToken };
    const run = (line) => muster(line.split(" "), { env });
    const set = "rule set each --per org --running 3 --open 5 --use tasks=60 --every 1m";
    assert.match((await run(set)).stderr, /--owner/);
    assert.equal((await run(`${set} --owner ${fleet.owner.id}`)).code, 0);
    env.MUSTER_ADMIN_TOKEN = fleet.owner.token;
    assert.match((await run("rules")).stdout, /each .* org +3 at once, 5 open, tasks=60 in 1 ?m/);
    assert.equal(JSON.parse((await run("rule show each --value acme")).stdout).in_use.used.tasks, "0");
    assert.equal((await run("rule delete each")).code, 0);

    const headers = { cookie: await cookieOf(server, fleet.owner.token), origin: server.url };
    const worker = await fleet.worker();
    const name = `pause:${fleet.capability}`;
    assert.equal((await submit(server, "rules/pause", { capability: fleet.capability }, headers)).status, 303);
    await isHeld(await fleet.give(), name);
    assert.match((await run("tasks")).stdout, /held by pause:skill/);
    assert.match((await server.request("GET", "/console/queues", { headers })).text, /paused[^]*Resume the queue/);
    await submit(server, "rules/delete", { name }, headers);
    await worker.next();
  });
});
