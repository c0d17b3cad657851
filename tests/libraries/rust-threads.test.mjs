// What is particular to the Rust library: blocking threads, spawned tasks, and signals while its runtime is blocked.

import assert from "node:assert/strict";
import { describe, test } from "node:test";
import { until } from "../harness/server.mjs";
import { BEGAN, begin, ONE_SLOT, openGate, step } from "./lib/long-running.mjs";
import { failureOf, onNode, textOf } from "./lib/project.mjs";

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

  test("the next try of a step waits for a thread that runs on after the step's timeout", async (t) => {
    const project = await withWorker(t);
    const stuck = ["onStop", [onThread(BEGAN, ["blockUntil", "thread"], ["note", "returned"])]];
    const body = [
      ["note", "try"],
      ["once", "print", [stuck]],
    ];
    const options = { name: "print", timeoutMs: 300, retries: 1, backoffMs: 1 };
    const task = await begin(project, [["stepWith", options, body]]);
    await until("the step has timed out", () => project.notes(task).some((note) => note.startsWith("stopped")));
    await (await project.submit([step("other work")])).result();
    await openGate(project, "thread");
    await task.result();
    const notes = project.notes(task).filter((note) => !note.startsWith("stopped"));
    assert.deepEqual(notes, ["try", "began", "returned", "try"]);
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

  test("a parent replaces its copy of a child's stream that starts over, without repeating a step", async (t) => {
    const project = await withWorker(t);
    const greeting = ["first", [["write", "Hi. "]], [["write", "Hello. "]]];
    const child = [greeting, step("sign"), ["gate", "copied"], ["first", [["retry", 0]]], ["write", "Bye. "]];
    const call = ["hire", "child", { to: "script", stream: true }, child];
    const scripts = [[step("tool", BEGAN), call], [step("tool", BEGAN, call)]];
    const tasks = await Promise.all(scripts.map((script) => project.submit([...script, ["write", "Done."]])));
    for (const task of tasks) {
      for await (const part of task.parts()) if (part.text === "Hi. ") break;
    }

    await openGate(project, "copied");
    for (const task of tasks) {
      assert.deepEqual([await textOf(task), project.notes(task)], ["Hello. Bye. Done.", ["began"]]);
    }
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
