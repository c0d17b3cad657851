// How every library shows a child's output in its parent's stream. fleet-cases.mjs describes the instructions.

import assert from "node:assert/strict";
import { sleep, until } from "../../harness/server.mjs";
import { doing, parked, PLAN, resultOf, trying } from "./market.mjs";
import { collect, textOf } from "./project.mjs";

const TELL = { task: "tell", slots: 1 };
const write = (text) => ["write", text];
const step = (name, ...script) => ["step", name, script];
const streamed = (target, ...script) => ["call", target, doing(...script), { stream: true }];
const bracketed = (instruction) => [write("<"), instruction, write(">")];
const joined = (parts) => parts.map(({ type, text, parent }) => (type === "text" && !parent ? text : "")).join("");

/** Reads a task's stream as a user's screen does, which removes what a restart takes back. */
class Screen {
  /** Every part that has arrived, even if it was taken back later. */
  arrived = [];
  #shown = [];

  constructor(task) {
    this.task = task;
    this.reading = this.#read().catch((error) => (this.error = error));
  }

  async #read() {
    for await (const part of this.task.parts()) {
      this.arrived.push(part);
      if (part.type === "restart") this.#shown = this.#shown.filter(({ seq }) => seq <= part.keep_seq);
      else this.#shown.push(part);
    }
  }

  async shows(text) {
    // After a timeout, the assertions say more than the timeout's own error.
    await until(text, () => joined(this.#shown) === text || this.error).catch(() => undefined);
    assert.ifError(this.error);
    assert.equal(joined(this.#shown), text);
  }

  /** Checks the final text, both for this reader and for one that begins after the end. */
  async endsWith(text) {
    await resultOf(this.task);
    assert.ifError(await this.reading);
    assert.deepEqual([joined(this.#shown), await textOf(this.task)], [text, text]);
  }
}

export const CHILD_STREAM_CASES = {
  async "a child's stream arrives live and once, whichever worker is killed"(market) {
    const teller = (word) => ({
      ...TELL,
      script: [
        step("first", write("A")),
        step("second", write("B"), ["gate", "second"], write("C")),
        step("third", write(word), ["gate", "third"], write("E")),
      ],
    });
    const [parent, child] = await Promise.all([market.serving(PLAN), market.serving(teller("lost"))]);
    const screen = new Screen(await parent.submit(...bracketed(streamed(child.id))));
    await screen.shows("<AB");
    await parent.process.kill();
    await market.openGate("second");
    await parent.worker(PLAN);
    await screen.shows("<ABClost");
    await child.process.kill();
    await child.worker(teller("D"));
    await screen.shows("<ABCD");
    await market.openGate("third");
    await screen.endsWith("<ABCDE>");
    assert.equal(joined(screen.arrived).replaceAll(/[^AC]/g, ""), "AC", "a finished step's output is final");
    await parent.childOf(screen.task);
  },

  async "a stream goes on after its child has parked, and keeps the tool calls of two children apart"(market) {
    const member = await market.serving(PLAN, TELL);
    const pausing = streamed("tell", write("A"), ["receive", "go"], write("B"), ["gate", "end"], write("C"));
    const task = await member.submit(...bracketed(pausing), ["receive", "replay"], write("."));
    const screen = new Screen(task);
    const child = await member.childOf(task);
    await screen.shows("<A");
    await Promise.all([parked(child), parked(task)]);
    await child.notify("go");
    await screen.shows("<AB");
    await market.openGate("end");
    await screen.shows("<ABC>");
    await parked(task);
    await task.notify("replay");
    await screen.endsWith("<ABC>.");
    assert.equal(joined(screen.arrived), "<ABC>.");

    const searching = (output) =>
      streamed(
        "tell",
        ["part", { type: "tool_call", id: "c1", name: "search", arguments: "{}" }],
        ["part", { type: "tool_result", call: "c1", output }],
        ["value", { output }],
      );
    const twice = await member.submit(["list", searching("x"), searching("y")]);
    assert.deepEqual(await resultOf(twice), [{ output: "x" }, { output: "y" }]);
    const parts = await collect(twice.parts());
    const fields = (wanted, field) => parts.filter(({ type }) => type === wanted).map((part) => part[field]);
    assert.deepEqual(fields("tool_result", "output"), ["x", "y"]);
    assert.deepEqual(fields("tool_result", "call"), [...new Set(fields("tool_call", "id"))]);
    assert.deepEqual(fields("tool_call", "parent"), [...new Set(fields("task", "id"))]);
  },

  async "the text of a streamed child that fails is taken back when the parent goes on"(market) {
    const member = await market.serving(PLAN, TELL);
    const failing = streamed("tell", write("Half"), ["gate", "fail"], ["fatal", "the model is down"]);
    const script = [write("<"), trying(failing), streamed("tell", write("Whole")), write(">")];
    const screen = new Screen(await member.submit(...script));
    await screen.shows("<Half");
    await market.openGate("fail");
    await screen.endsWith("<Whole>");
  },

  async "a parent gives up its slot while its child is silent, and shows the child's next output live"(market) {
    const [parent, child] = await Promise.all([market.serving(PLAN), market.serving(TELL)]);
    const call = streamed(child.id, write("A"), ["gate", "thought"], write("B"), ["gate", "end"]);
    const screen = new Screen(await parent.submit(...bracketed(call)));
    await screen.shows("<A");
    assert.deepEqual(await parent.run(["value", "other work"]), ["other work"]);
    // The child's start has left a wake-up pending, so the parent may need a second attempt to stay parked.
    await parked(screen.task);
    await market.openGate("thought");
    await screen.shows("<AB");
    await market.openGate("end");
    await screen.endsWith("<AB>");
  },

  async "a parent with a free slot is parked soon after its silent child"(market) {
    const [parent, child] = await Promise.all([market.serving({ ...PLAN, slots: 2 }), market.serving(TELL)]);
    const call = streamed(child.id, write("A"), ["gate", "thought"], ["receive", "never"]);
    const screen = new Screen(await parent.submit(...bracketed(call)));
    await screen.shows("<A");
    // After this silence, the parent would stay for a minute if the child kept running.
    await sleep(8_000);
    await market.openGate("thought");
    await parked(screen.task);
    await screen.task.cancel();
  },

  async "one slot finishes a tree of streams, and parallel streams do not mix"(market) {
    const member = await market.serving(PLAN);
    const nested = streamed("plan", write("A"), streamed("plan", write("B")), write("C"));
    await new Screen(await member.submit(...bracketed(nested))).endsWith("<ABC>");
    const branch = (letter) => [streamed("plan", step("first", write(`${letter}1`)), write(`${letter}2`))];
    const task = await member.submit(...bracketed(["all", branch("a"), branch("b")]));
    await resultOf(task);
    assert.match(await textOf(task), /^<(a1a2b1b2|b1b2a1a2)>$/);
  },
};

export const DROPPED_CALL_CASES = {
  async "a replay does not repeat the output of a streamed call that was dropped"(market) {
    const child = await market.serving(TELL);
    const call = streamed(child.id, write("A"), ["gate", "end"], write("B"));
    const plan = (gate) => ({
      ...PLAN,
      script: [["first", [call], [["gate", gate]]], step("next"), ["note", "dropped"], ["gate", "end"]],
    });
    const parent = await market.serving(plan("drop"));
    const screen = new Screen(await parent.submit());
    await screen.shows("A");
    await market.openGate("drop");
    await market.noted(screen.task, "dropped");
    await parent.process.kill();
    await market.openGate("end");
    await parent.worker(plan("never"));
    await screen.endsWith("AB");
  },
};
