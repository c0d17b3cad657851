// What a library cannot decide becomes a warning on the task, and a strict worker stops before the effect.

import assert from "node:assert/strict";
import { Client } from "muster-agents/client";
import { BEGAN, begin, ONE_SLOT, openGate, step } from "./long-running.mjs";
import { failureOf, warningsOf } from "./project.mjs";

const STRICT = { ...ONE_SLOT, strict: true };
const WAIT = ["receive", "go"];
const noting = (name, ...more) => step(name, ["note", name], ...more);
/** Fails in the first attempt, and asks for the next try at once. */
const SHIP = noting("ship", ["first", [["retry", 0]]]);

async function replayed(project, script) {
  const task = await project.submit([...script, WAIT]);
  await project.parked(task);
  await task.notify("go");
  return task;
}

async function assertStopped(task, code) {
  await failureOf(task);
  const { error } = await task.get();
  assert.deepEqual([error.type, error.details.warning, await warningsOf(task)], ["strict_stop", code, [code]]);
}

export const WARNING_CASES = {
  async "a handler that notifies after a failure and raises it again gets its next try, with a warning"(projects) {
    const project = await projects.withWorker();
    const task = await project.submit([noting("charge"), ["rethrow", [SHIP], [noting("notify")]]]);
    await task.result();
    const [{ code, message, remedy }, ...others] = (await task.get()).warnings;
    assert.deepEqual(
      [project.notes(task), code, others],
      [["charge", "ship", "notify", "ship"], "step_after_failure", []],
    );
    assert.match(`${message} ${remedy}`, /'notify' ran after a failure.*`undo`/);

    const fatal = await project.submit([["rethrow", [step("ship", ["fatal", "no van"])], [noting("refund")]]]);
    await failureOf(fatal);
    assert.deepEqual(await warningsOf(fatal), []);
  },

  async "a strict worker does not ship an order that the handler has refunded, and nor does a retry"(projects) {
    const project = await projects.withWorker(STRICT);
    const task = await project.submit([noting("charge"), ["rethrow", [SHIP], [noting("refund")]]]);
    await assertStopped(task, "step_after_failure");
    assert.deepEqual(project.notes(task), ["charge", "ship", "refund"]);
    await assert.rejects(task.retry(), { code: "invalid_payload", message: /from/ });
  },

  async "a run that has used an undo is strict on any worker"(projects) {
    const project = await projects.withWorker();
    const charge = ["stepWith", { name: "charge", undo: "script" }, []];
    const task = await project.submit([charge, ["rethrow", [SHIP], [noting("notify")]]]);
    await assertStopped(task, "step_after_failure");
  },

  async "a child whose input changes in a replay is bought again with a warning"(projects) {
    const project = await projects.withWorker(ONE_SLOT);
    const task = await project.submit([
      ["refer", "start", "time", []],
      ["first", [["retry", 0]]],
    ]);
    await task.result();
    // A library may go on to report that the replay never reached the first child.
    const [firstWarning] = await warningsOf(task);
    assert.deepEqual([firstWarning, (await project.children(task)).length], ["child_input_changed", 2]);
  },

  async "a strict worker stops before it buys a child again, and the handler cannot catch that"(projects) {
    const project = await projects.withWorker(STRICT);
    async function check(how) {
      const task = await project.submit([
        ["catch", [["refer", how, "time", []]], [noting("fallback")]],
        ["retry", 0],
      ]);
      await assertStopped(task, "child_input_changed");
      assert.deepEqual([(await project.children(task)).length, project.notes(task)], [1, []], how);
    }
    for (const how of ["call", "start", "map"]) await check(how);
  },

  async "a message whose data changes in a replay or a retry is not sent again, with a warning"(projects) {
    const project = await projects.withWorker(STRICT);
    const publish = (text) => ["publish", "news", text];
    const changed = await replayed(project, [["first", [publish("old")], [publish("new")]]]);
    await changed.result();
    assert.deepEqual(await warningsOf(changed), ["step_input_changed"]);

    // The task publishes in its second attempt, and its retry does so in the first.
    async function warningsOfRetry(text) {
      const inRetry = [["once", text, [["retry", 0]]], publish(text)];
      const task = await project.submit([["first", inRetry, [publish("old"), ["fatal", "no"]]]]);
      await failureOf(task);
      const retry = await task.retry();
      await retry.result();
      return warningsOf(retry);
    }

    assert.deepEqual(await warningsOfRetry("old"), []);
    assert.deepEqual(await warningsOfRetry("new"), ["step_input_changed"]);
  },

  async "a step that parking restarts is reported, and stops a strict worker if it has awaited other work"(projects) {
    const project = await projects.withWorker(STRICT);
    const sleep = ["sleep", 3_600_000];
    async function warningsWhenParked(instruction) {
      const task = await project.submit([instruction]);
      await project.parked(task);
      return warningsOf(task);
    }

    assert.deepEqual(await warningsWhenParked(noting("mail", sleep)), ["step_restarted"]);
    const afterInnerStep = step("outer", noting("draft"), ["pause", 50], sleep);
    assert.deepEqual(await warningsWhenParked(afterInnerStep), ["step_restarted"]);
    const afterBlockingCall = step("outer", ["block", 80], noting("draft"), sleep);
    assert.deepEqual(await warningsWhenParked(afterBlockingCall), ["step_restarted"]);
    const afterLaterCall = step("outer", noting("draft"), ["block", 80], sleep);
    assert.deepEqual(await warningsWhenParked(afterLaterCall), ["step_restarted"]);
    const afterAcquire = step("outer", ["acquire", { requests: 1 }], ["block", 80], noting("draft"), sleep);
    assert.deepEqual(await warningsWhenParked(afterAcquire), ["step_restarted"]);
    const afterSlowInnerStep = step("outer", step("draft", ["block", 80]), sleep);
    assert.deepEqual(await warningsWhenParked(afterSlowInnerStep), []);
    const timed = ["stepWith", { name: "outer", timeoutMs: 60_000 }, [noting("mail"), sleep]];
    assert.deepEqual(await warningsWhenParked(timed), ["option_ignored"]);
    await assertStopped(await project.submit([step("mail", ["pause", 5], sleep)]), "step_restarted");
  },

  async "a replay that tells steps apart only by their order is logged once, and stops no task"(projects) {
    const project = await projects.fresh();
    const worker = await project.worker(STRICT);
    const withId = (id) => ["stepWith", { name: "keyed", id }, []];
    const script = [step("single"), withId("a"), withId("b"), step("looped"), step("looped"), step("looped")];
    for (let round = 0; round < 2; round++) {
      const task = await project.submit([...script, ["first", [["retry", 0]]]]);
      await task.result();
      assert.deepEqual(await warningsOf(task), []);
    }

    await worker.says(/by position/);
    assert.deepEqual((worker.out + worker.err).match(/steps named '\w+'/g), ["steps named 'looped'"]);
  },

  async "a state that a child keeps fails the child, and one outside any conversation is logged"(projects) {
    const project = await projects.fresh();
    const worker = await project.worker();
    const keep = ["keep", 1];
    const task = await project.submit([keep, ["call", "script", [keep]]]);
    await assert.rejects(task.result(), /keep\(\) has no effect/);
    await worker.says(/not a turn of a conversation. This is logged only once/);
  },

  async "a steering message that the handler never reads is reported"(projects) {
    const project = await projects.withWorker();
    const task = await begin(project, [BEGAN, ["gate", "unread"], step("round trip")]);
    await task.send("Do not send it.");
    await openGate(project, "unread");
    await task.result();
    assert.deepEqual(await warningsOf(task), ["message_unread"]);
  },

  async "a handler gets the end user of another owner's task only from a listed client"(projects) {
    const project = await projects.fresh();
    const { server, env, owner } = project;
    const seller = await project.get("/agents/me", env.MUSTER_KEY);
    const openTo = (takes_work_from) =>
      server.ok("PUT", `/api/v1/agents/${seller.id}`, {
        token: owner.token,
        body: { takes_work_from, visible_to: "everybody" },
      });
    await project.worker();
    await openTo("everybody");
    const stranger = await server.agent({ owner: await server.user() });
    const strangersClient = new Client({ url: server.url, key: stranger.key });
    async function usersFor(client) {
      const target = { id: seller.id, capability: "script" };
      const task = await client.submit(target, "hello", { options: [["users"]], user: "alice" });
      return task.result();
    }

    assert.deepEqual(await usersFor(strangersClient), [null, "alice", stranger.id]);
    assert.equal((await usersFor(project.client))[0], "alice");
    await openTo([stranger.id]);
    assert.deepEqual(await usersFor(strangersClient), ["alice", "alice", stranger.id]);
  },

  async "a strict worker stops before a renamed step repeats its work"(projects) {
    const project = await projects.withWorker(STRICT);
    const task = await replayed(project, [["first", [noting("charge")], [noting("pay")]]]);
    await assertStopped(task, "step_not_replayed");
    assert.deepEqual(project.notes(task), ["charge"]);
  },
};

/** These wait for several seconds. */
export const WAITING_CLIENT_CASES = {
  async "a client that misspells a capability is told why its task waits"(projects) {
    const project = await projects.withWorker();
    const instructions = [["submit", "scrpit", "hello", {}], ["result"]];
    const caller = project.startCaller(instructions);
    await caller.says(/\[no_worker\]/);
    await caller.kill();
  },
};
