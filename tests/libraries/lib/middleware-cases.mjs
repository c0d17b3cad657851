// Middleware wraps each run of a handler or a step.

import assert from "node:assert/strict";
import { ONE_SLOT, step } from "./long-running.mjs";
import { failureOf } from "./project.mjs";

const SETTINGS = { ...ONE_SLOT, middleware: ["outer", "inner"] };
const HANDLER = "handler script";

const enters = (call) => [`outer enters ${call}`, `inner enters ${call}`];
const leaves = (call) => [`inner leaves ${call}`, `outer leaves ${call}`];
const caught = (call, message) => [`inner caught ${call}: ${message}`, `outer caught ${call}: ${message}`];

export const MIDDLEWARE_CASES = {
  async "middleware wraps handlers and steps in order, skips replayed steps, and sees no error at parking"(projects) {
    const project = await projects.withWorker(SETTINGS);
    const waiting = ["stepWith", { name: "b", repeatable: true }, [["receive", "go"]]];
    const task = await project.submit([step("a", ["note", "work"], ["value", 1]), waiting]);
    await project.parked(task);
    await task.notify("go", 2);
    assert.deepEqual(await task.result(), [1, 2]);
    const first = [enters(HANDLER), enters("step a"), "work", leaves("step a"), enters("step b")].flat();
    const second = [enters(HANDLER), enters("step b"), leaves("step b"), leaves(HANDLER)].flat();
    await (await project.submit([])).result();
    const notes = project.notes(task);
    assert.deepEqual([notes.slice(0, first.length), notes.slice(-second.length)], [first, second]);
    // Where a language has no way to pass by a catch block, `next` returns when the task is parked.
    for (const note of notes.slice(first.length, -second.length)) assert.match(note, /^\w+ leaves /);
  },

  async "middleware sees the error of each try of a step, and that of the handler"(projects) {
    const project = await projects.withWorker(SETTINGS);
    const flaky = ["stepWith", { name: "a", retries: 1, backoffMs: 1 }, [["once", "a", [["throw", "flaky"]]]]];
    const task = await project.submit([flaky, ["fatal", "broken"]]);
    assert.match((await failureOf(task)).message, /broken/);
    await project.noted(task, caught(HANDLER, "broken").at(-1));
    const tries = [enters("step a"), caught("step a", "flaky"), enters("step a"), leaves("step a")];
    assert.deepEqual(project.notes(task), [enters(HANDLER), ...tries, caught(HANDLER, "broken")].flat());
  },
};
