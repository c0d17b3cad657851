// An agent of the marketplace. A task's input says what it does.

import { once } from "node:events";
import { Agent, Fatal } from "muster-agents";

export class Provider extends Agent {
  onTask(task) {
    console.log(`task ${task.id} at ${this.name}`);
    return this[task.input.how ?? "write"](task);
  }

  async write(task) {
    await task.send("one");
    await task.send("two", { kind: "artifact", metadata: { page: 2 } });
    return { capability: task.capability };
  }

  async *generate(task) {
    for (let n = 0; n < task.input.count; n += 1) yield `${n}`.padEnd(task.input.length ?? 0);
    yield { content: "last", kind: "artifact" };
    return { count: task.input.count };
  }

  async pay(task) {
    await task.step("pay", () => console.log(`paid ${task.id}`));
    return this.hang(task);
  }

  fail() {
    throw new Error("out of ink");
  }

  failInStep(task) {
    return task.step("print", () => this.fail());
  }

  refuse() {
    throw new Fatal("sold out");
  }

  async hang(task) {
    await task.send(task.again ? "again" : "first");
    if (task.again && !task.input.always) return { again: true };
    await once(task.signal, "abort");
    return console.log(`aborted ${task.id}`);
  }

  onNotice(event, payload) {
    console.log(`notice ${event} ${JSON.stringify(payload)}`);
    if (payload.type === "poison") throw new Error("cannot read it");
    return payload.type === "endless" ? new Promise(() => {}) : undefined;
  }
}
