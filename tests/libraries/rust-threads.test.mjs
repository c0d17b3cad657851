// What is particular to the Rust library: blocking threads, spawned tasks, and signals while its runtime is blocked.

import assert from "node:assert/strict";
import { describe, test } from "node:test";
import { until } from "../harness/server.mjs";
import { BEGAN, begin, ONE_SLOT, openGate, step } from "./lib/long-running.mjs";
import { failureOf, onNode, textOf, warningsOf } from "./lib/project.mjs";

const onThread = (...script) => ["onThread", script];

describe("threads in a Rust worker", { concurrency: 3 }, () => {
  const open = onNode();
  async function withWorker(t, settings) {
    const project = await open(t, "rust");
    await project.worker(settings);
    return project;
  }

  test("a step's thread writes once, and a spawned task's refused write fails the task", async (t) => {
    const project = await withWorker(t);
    const write = ["write", "3 tests failed. "];
    const replayed = await project.submit([
      step("shell", onThread(write)),
      ["first", [["retry", 0]]],
      ["write", "Done."],
    ]);
    assert.equal(await textOf(replayed), "3 tests failed. Done.");
    const spawning = await project.submit([step("shell", ["spawnIgnoringErrors", [write]]), ["write", "Done."]]);
    assert.match((await failureOf(spawning)).message, /run_blocking/);
    const panicking = await project.submit([step("shell", onThread(["exit"]))], { tries_max: 1 });
    assert.match((await failureOf(panicking)).details.last_error.message, /the tool gave up/);
  });

  test("an undo waits and warns if its step's request has timed out, but not after another error", async (t) => {
    const project = await withWorker(t, { undos: { charge: [] } });
    async function warningsAfter(message) {
      const task = await project.submit([["stepWith", { name: "charge", undo: "script" }, [["fatal", message]]]]);
      await failureOf(task);
      await until("the undo has ended", async () => {
        const { cleanups } = await project.get(`/tasks/${task.id}/cleanups`);
        return cleanups[0].task_status === "completed";
      });
      return warningsOf(task);
    }

    assert.deepEqual(await warningsAfter("the card was declined"), []);
    assert.deepEqual(await warningsAfter("error sending request: operation timed out"), ["cleanup_started_early"]);
  });

  test("a thread that runs on after the timeout of its step or handler is reported", async (t) => {
    const project = await withWorker(t, { timeoutMs: 3_000 });
    const stuck = onThread(["blockUntil", "never"]);
    const timed = (...script) => ["stepWith", { name: "print", timeoutMs: 300 }, script];
    async function warningsFor(script) {
      const task = await project.submit(script, { tries_max: 1 });
      await failureOf(task);
      return warningsOf(task);
    }

    const scripts = [[timed(stuck)], [step("print", stuck)], [timed(["gate", "never"])]];
    assert.deepEqual(await Promise.all(scripts.map(warningsFor)), [["step_still_running"], ["step_still_running"], []]);
  });

  test("a thread that outlives its step cannot write into the answer", async (t) => {
    const project = await withWorker(t);
    const late = onThread(BEGAN, ["blockUntil", "thread"], ["try", [["write", "late"]]], ["note", "tried"]);
    const race = ["race", ["loser", [step("slow", late)]], ["winner", [["gate", "race"]]]];
    const task = await begin(project, [race, ["note", "won"], ["gate", "end"], ["write", "Done."]]);
    await openGate(project, "race");
    await project.noted(task, "won");
    await openGate(project, "thread");
    await project.noted(task, "tried");
    await openGate(project, "end");
    assert.equal(await textOf(task), "Done.");
  });

  for (const [what, settings, fields] of [
    ["keeps its slot", ONE_SLOT, {}],
    ["delays the next turn, although slots are free", {}, { conversation: "chat" }],
  ]) {
    test(`a cancelled task's thread ${what}`, async (t) => {
      const project = await withWorker(t, settings);
      const tool = step("tool", onThread(BEGAN, ["blockUntil", "thread"], ["note", "returned"]));
      const first = await begin(project, [tool], fields);
      await first.cancel();
      const second = await project.submit([["note", "next"]], fields);
      await until("the second task is claimed", async () => (await project.record(second)).attempt === 1);
      await openGate(project, "thread");
      await project.noted(second, "next");
      assert.deepEqual(project.notes(first, second), ["began", "returned", "next"]);
    });
  }

  test("a blocked worker returns the tasks that it has not begun, and the others after SIGTERM", async (t) => {
    const project = await open(t, "rust");
    const blocked = await project.worker({ drainMs: 0 });
    const running = await begin(project, [["first", [BEGAN, ["blockUntil", "never"]]]]);
    const unbegun = await project.submit([]);
    await blocked.says(/runtime is blocked/);
    await project.worker();
    await unbegun.result();
    blocked.kill("SIGTERM");
    await running.result();
    for (const task of [running, unbegun]) assert.equal((await project.record(task)).tries, 0);
  });

  test("an invalid setting ends the worker with a sentence that names it", async (t) => {
    const project = await open(t, "rust");
    for (const [settings, message] of [
      [{ env: { MUSTER_DRAIN_SECONDS: "-1" } }, /MUSTER_DRAIN_SECONDS must be a number of seconds/],
      [{ env: { MUSTER_PROBE_PORT: "70000" } }, /MUSTER_PROBE_PORT must be a port number/],
      [{ name: "a\nb" }, /name must have 1 to 200 characters/],
      [{ stickyMs: 3_600_001 }, /sticky_for.* 'script' must be at most an hour/],
    ]) {
      const worker = project.startWorker(settings);
      assert.equal(await worker.ended, 1);
      assert.match(worker.err, message);
    }
  });
});
