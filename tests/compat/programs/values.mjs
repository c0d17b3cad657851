// Records JavaScript values and errors, and checks what a replay makes of them.
//
// The archives have tasks that these cases have begun, so add a new case instead of changing one.

import { inspect, isDeepStrictEqual } from "node:util";
import { Fatal, NotFound, TaskFailed, TimedOut, Worker } from "muster-agents";
import { note } from "../../libraries/lib/script.mjs";

const IS_RECORDING = "RECORDING" in process.env;
const VALUES = {
  numbers: [2n ** 70n, Infinity, NaN],
  bytes: [Buffer.from("é"), Uint8Array.of(0, 255), Uint8Array.of(1).buffer, Float32Array.of(0.5)],
  collections: [new Map([[1, new Set(["a"])]]), { $muster: 1 }],
  surrogate: "\ud83d",
  undefined: undefined,
  null: null,
};

/** Fails the task unless both have the same value and class. Returns the name. */
function check(name, actual, expected) {
  if (isDeepStrictEqual(actual, expected)) return name;
  throw new Fatal(`${name} came back as ${inspect(actual)} instead of ${inspect(expected)}`);
}

/** A step that prints its name whenever its function runs. */
function step(task, name, work, ...values) {
  function noted(...given) {
    note(task, name);
    return work(...given);
  }
  return task.step(name, noted, ...values);
}

const CASES = {
  async *results(task) {
    for (const [name, value] of Object.entries(VALUES)) yield check(name, await step(task, name, () => value), value);
  },
  async *arguments(task) {
    const names = Object.keys(VALUES);
    const nameOf = (value) => names.find((name) => VALUES[name] === value);
    // In another order, a step finds its own record only by the hash of its arguments.
    for (const name of IS_RECORDING ? names : names.toReversed())
      check(name, await step(task, "name", nameOf, VALUES[name]), name);
    yield* names;
  },
  async *errors(task) {
    const essence = (error) => [error.constructor, error.name, error.message, error.code, error.userMessage];
    for (const thrown of [
      Object.assign(new TypeError("fetch failed"), { code: "ECONNRESET" }),
      new NotFound("refused", "not_found"),
      new TaskFailed("failed", "a_code"),
      new TimedOut("too slow"),
      new Fatal("private", { userMessage: "Sorry" }),
    ]) {
      const caught = await step(task, thrown.name, () => Promise.reject(thrown)).catch((error) => error);
      yield check(thrown.name, essence(caught), essence(thrown));
    }
  },
  async *state(task) {
    yield check("kept", await task.state("values"), { at: "1970-01-01T00:00:00.000Z" });
  },
};

function ship() {
  if (IS_RECORDING) throw new Fatal("no van");
}

async function values(task) {
  const checked = [];
  for (const name of task.options.cases) for await (const one of CASES[name](task)) checked.push(one);
  if (task.text === "park") await task.ask("Go on?");
  if (task.text === "fail") await task.step("ship", ship);
  task.keep({ at: new Date(0) }, "values");
  return checked;
}

await new Worker().task("values", values).run();
