// Runs a case's script as a handler. Its siblings in Python and Rust take the same instructions.

import { writeSync } from "node:fs";
import { setTimeout as sleep } from "node:timers/promises";
import { Fatal, Retry } from "muster-agents";

export const print = (line) => void writeSync(1, `${JSON.stringify(line)}\n`);
export const note = (task, what) => print({ task: task.id, note: what });

const INSTRUCTIONS = {
  write: (task, text) => task.write(text),
  part: (task, part) => task.part(part),
  step: (task, name, script) => task.step(name, () => run(task, script)),
  approve: (task, prompt, id) => task.approve(prompt, { id, to: "owner" }),
  ask: (task, prompt, answer, timeoutMs) => task.ask(prompt, { default: answer, timeoutMs }),
  call: (task, target, script) => task.call(target, { options: script }),
  sleep: (task, ms) => task.sleep(ms),
  message: async (task) => (await task.messages().next()).value,
  async pending(task) {
    const all = [];
    for await (const message of task.messages({ wait: false })) all.push(message);
    return all;
  },
  async history(task) {
    const history = await task.history();
    return {
      texts: history.map(({ text }) => text),
      openai: history.openai(),
      anthropic: history.anthropic(),
      aiSdk: history.aiSdk(),
    };
  },
  fields: (task) => [task.text, task.attempt, task.user, task.claims.plan],
  all: (task, ...branches) => Promise.all(branches.map((branch) => run(task, branch))),
  /** One script in the first attempt, and the other in later ones. */
  first: (task, first, later) => run(task, task.attempt === 1 ? first : later),
  try: (task, script) => run(task, script).catch(({ message }) => message),
  finally: (task, script) => run(task, script).finally(() => note(task, "unwound")),
  /** The second script runs if the first fails, whose error is then thrown on. */
  rethrow: (task, script, cleanUp) =>
    run(task, script).catch((error) => run(task, cleanUp).then(() => Promise.reject(error))),
  async repeat(task, times, script) {
    for (let n = 0; n < times; n += 1) await run(task, script);
  },
  throw: (_, message) => Promise.reject(new Error(message)),
  fatal: (_, message) => Promise.reject(new Fatal(message)),
  retry: (_, ms) => Promise.reject(new Retry(ms)),
  value: (_, value) => value,
  large: (_, bytes) => "x".repeat(bytes),
  note,
  /** Work that the library knows nothing of. */
  pause: ({ signal }, ms) => sleep(ms, null, { signal }),
  block: (_, ms) => void Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, ms),
  trace: async () => (await import("@opentelemetry/api")).trace.getActiveSpan().spanContext().traceId,
};

/** The results of the instructions that have one: a list if there are several. */
export async function run(task, script = []) {
  const results = [];
  for (const [name, ...values] of script) results.push((await INSTRUCTIONS[name](task, ...values)) ?? null);
  const given = results.filter((result) => result !== null);
  return given.length > 1 ? given : (given[0] ?? null);
}
