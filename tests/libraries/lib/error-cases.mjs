// A handler that catches errors is replayed along its recorded path, and buys no child twice.

import assert from "node:assert/strict";
import { randomUUID } from "node:crypto";
import { Server, until } from "../../harness/server.mjs";
import { BEGAN, begin, ONE_SLOT, openGate, step } from "./long-running.mjs";
import { answer, failureOf, Project, questionOf, textOf, warningsOf } from "./project.mjs";

const WAIT = ["receive", "go"];
const APPROVE = ["approve", "Pay?", "pay"];
const WAYS_TO_CREATE_A_CHILD = ["call", "start", "map"];
const noting = (name, ...more) => step(name, ["note", name], ...more);
/** Fails only the first time, however many tasks share the worker. */
const failsOnce = (...failure) => ["once", randomUUID(), [failure]];

async function wake(project, task) {
  await project.parked(task);
  await task.notify("go");
}

export const ERROR_CASES = {
  async "a rollback whose own step fails once is finished, and the caught step does not run again"(projects) {
    const project = await projects.withWorker();
    const ship = noting("ship", failsOnce("throw", "no van"));
    const rollback = [noting("refund"), noting("release", failsOnce("throw", "down")), ["fatal", "rolled back"]];
    const task = await project.submit([noting("charge"), ["catch", [ship], rollback]]);
    assert.match((await failureOf(task)).message, /rolled back/);
    await project.noted(task, "release", { times: 2 });
    assert.deepEqual(project.notes(task), ["charge", "ship", "refund", "release", "release"]);
  },

  async "a rejection that the handler caught is raised again in a replay, although its cause has gone"(projects) {
    const project = await projects.withWorker(ONE_SLOT);
    const { server, owner } = project;
    for (const how of ["call", "start", "send", "negotiate"]) {
      const did = `did:test:${randomUUID()}`;
      const ordering = [["approach", how, did, []], noting("courier")];
      const task = await project.submit([["catch", ordering, [noting("post", ["value", "by post"])]], WAIT]);
      await project.parked(task);
      await server.agent({ owner, capabilities: ["script"], price: "0", more: { did } });
      await task.notify("go");
      assert.deepEqual(
        [await task.result(), project.notes(task), await project.children(task)],
        ["by post", ["post"], []],
        how,
      );
    }
  },

  async "the partial output of a caught step is taken back without using a try, even if it was permanent"(projects) {
    const project = await projects.withWorker();
    const failing = (...script) => noting("model", ...script, ["throw", "cut off"]);
    const fallbacks = [[["write", "Whole."]], [step("other", ["write", "Whole."])]];
    for (const fallback of fallbacks) {
      const script = [step("greet", ["write", "Hi. "]), ["catch", [failing(["write", "Half"])], fallback]];
      const task = await project.submit(script, { tries_max: 1 });
      assert.deepEqual(
        [await textOf(task), project.notes(task), await warningsOf(task)],
        ["Hi. Whole.", ["model"], []],
      );
    }

    const task = await project.submit([["catch", [failing(step("inner", ["write", "Half. "]))], fallbacks[0]]]);
    assert.deepEqual([await textOf(task), project.notes(task)], ["Whole.", ["model"]]);
  },

  async "a retry reuses a child whose input has the task's id, or the id that retries keep"(projects) {
    const project = await projects.withWorker();
    async function check(how, reference) {
      const paying = ["refer", how, reference, [noting("pay")]];
      const task = await project.submit([paying, WAIT, step("ship", failsOnce("fatal", "closed"))]);
      const child = await until("the child has completed", async () =>
        (await project.children(task)).find(({ status }) => status === "completed"),
      );
      await task.notify("go");
      await failureOf(task);
      const retry = await task.retry();
      await retry.result();
      assert.deepEqual(
        [project.notes(child), await project.children(retry), await warningsOf(retry)],
        [["pay"], [], []],
        `${how} ${reference}`,
      );
    }
    await Promise.all(
      WAYS_TO_CREATE_A_CHILD.map(async (how) => {
        for (const reference of ["id", "text", "stable"]) await check(how, reference);
      }),
    );
  },

  async "'no' answers a boolean question with false, and an answer that means neither is rejected"(projects) {
    const project = await projects.withWorker();
    const task = await project.submit([["askFor", "Delete everything?", { type: "boolean" }]]);
    await assert.rejects(answer(task, "perhaps"), { code: "invalid_payload" });
    await answer(task, "no");
    assert.equal(await task.result(), false);
  },

  async "a cancelled task's approval inside a finished step or race does not count in its retry"(projects) {
    const project = await projects.withWorker(ONE_SLOT);
    const asking = [step("ask", APPROVE), ["race", ["answer", [APPROVE]], ["late", [["sleep", 600_000]]]]];
    for (const instruction of asking) {
      const task = await project.submit([instruction, WAIT, noting("paid")]);
      await answer(task, true);
      await until("the task waits", async () => (await task.steps()).some(({ kind }) => kind === "event"));
      await task.cancel();
      const refusal = await task.retry().then(assert.fail, (error) => error);
      const retry = await task.retry({ from: refusal.details.from });
      assert.equal((await questionOf(retry)).prompt, "Pay?");
      assert.deepEqual(project.notes(task, retry), []);
      await retry.cancel();
    }
  },

  async "a client that submits a failed task's key again can reach the newest retry"(projects) {
    const project = await projects.withWorker();
    const fields = { key: randomUUID(), options: [step("work", failsOnce("fatal", "broken"), ["value", 1])] };
    const task = await project.client.submit("script", "hello", fields);
    await failureOf(task);
    const retry = await task.retry();
    const results = await project.caller([["submit", "script", "hello", fields], ["latest"], ["result"], ["latest"]]);
    assert.deepEqual(results, [task.id, retry.id, 1, retry.id]);
  },
};

/** These replace a worker. */
export const ERROR_PROCESS_CASES = {
  async "in another process, a caught error takes the same branch or holds the task"(projects) {
    const project = await projects.fresh();
    const worker = await project.worker(ONE_SLOT);
    const tasks = {};
    for (const shape of ["class", "nested", "local", "response", "cause", "validation", "opaque"]) {
      const charge = noting("charge", failsOnce("decline", shape, "declined"));
      const invoice = noting("invoice", ["value", "invoiced"]);
      tasks[shape] = await project.submit([["catchIf", shape, [charge], [invoice], [noting("wrong branch")]], WAIT]);
      await project.parked(tasks[shape]);
    }
    await worker.kill("SIGTERM");
    await project.worker();

    for (const [shape, task] of Object.entries(tasks)) {
      await task.notify("go");
      const { hold, output } = await until("it is held or has completed", async () => {
        const view = await task.get();
        return (view.hold || view.status === "completed") && view;
      });
      if (hold) {
        assert.match(hold.message, /step 'charge'/);
        assert.equal(shape, "opaque", "the other shapes can be restored");
      } else {
        assert.equal(output, "invoiced", shape);
      }
      assert.deepEqual(project.notes(task), ["charge", "invoice"], shape);
    }
  },

  async "a kill during a fallback step does not bring back the step that was caught"(projects) {
    const project = await projects.fresh();
    const worker = await project.worker();
    const charge = noting("charge", failsOnce("throw", "declined"));
    const task = await begin(project, [["catch", [charge], [step("invoice", BEGAN, ["gate", "invoice"])]], WAIT]);
    await worker.kill();
    await openGate(project, "invoice");
    await project.worker(ONE_SLOT);
    await wake(project, task);
    await task.result();
    assert.deepEqual(project.notes(task), ["charge", "began", "began"]);
  },

  async "a task that a blocked worker was given and never began loses no try"(projects) {
    const { t, language } = await projects.fresh();
    // The table's node has too short a grace period for a blocked worker to return the task.
    const server = await Server.start();
    const project = await Project.open(t, server, language);
    t.after(() => server.end());
    await project.worker();
    await begin(project, [["first", [BEGAN, ["blockUntil", "loop"]], []]]);
    const task = await project.submit([["note", "paid"]], { tries_max: 1 });
    await project.worker({ language: "rust" });
    await task.result();
    await openGate(project, "loop");
    await project.noted(task, "paid");
    assert.deepEqual(project.notes(task), ["paid"]);
  },
};
