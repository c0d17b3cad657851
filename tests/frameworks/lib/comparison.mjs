// Runs an agent of the AI SDK natively, on Muster, and on Muster with a crash, and compares what model and tools have seen.
//
// A pattern has:
//   script       from a request to the model's chunks
//   agent        from a `World` to an agent or to settings; or else `turn`, from a `World` and a message to the result
//   turns        the messages
//   answer       from a question to its answer
//   repeatsMax   how many requests and effects one crash may repeat: those of the operations that are under way at once
//   isParallel   whether requests or effects happen at once, and so have no order
//   check        is given the undisturbed run on Muster, to assert that the pattern has done what it is about

import assert from "node:assert/strict";
import path from "node:path";
import { crc32 } from "node:zlib";
import { TaskFailed, Worker } from "muster-agents";
import { run } from "muster-agents/ai-sdk";
import { TestServer } from "muster-agents/testing";
import { binary } from "../../harness/server.mjs";
import { sized } from "../../harness/size.mjs";
import { runNatively, scriptedModel } from "./ai-sdk.mjs";

process.env.MUSTER_BIN = path.resolve(binary());

const DEFAULTS = {
  turns: ["one", "two", "three"],
  answer: () => true,
  repeatsMax: 1,
  turn: async (world) => world.run(await world.pattern.agent(world)),
};
/** A number of commits that is never reached, so that counting down from it counts them. */
const NEVER = 1e9;

/** As JSON in which the model's ids are numbered as they appear, and bytes are base64 as in a provider's request. */
function comparable(value) {
  const numbers = new Map();
  const text = JSON.stringify(value ?? null, (_, item) => {
    if (item instanceof Uint8Array) return Buffer.from(item).toString("base64");
    return item?.constructor === Object
      ? Object.fromEntries(Object.entries(item).sort(([a], [b]) => (a < b ? -1 : 1)))
      : item;
  });
  return text.replace(/scripted\d{7}/g, (id) => `id${numbers.get(id) ?? numbers.set(id, numbers.size).get(id)}`);
}

/** One run of a pattern's turns. */
class World {
  /** Requests and effects, in their order. */
  events = [];
  /** For each turn its result, or `{failed: the error's name}`. */
  results = [];
  /** On Muster: the kit's outcome of each completed turn, and the questions. */
  outcomes = [];
  questions = [];
  /** What there was at each turn's end: natively the number of events, on Muster those of outcomes and commits. */
  counts = [];

  constructor(pattern) {
    this.pattern = { ...DEFAULTS, ...pattern };
    this.model = this.modelNamed("scripted");
  }

  modelNamed(modelId) {
    const onRequest = (request) => this.pattern.isUnobserved || this.events.push(`request ${comparable(request)}`);
    return scriptedModel((request) => this.pattern.script(request, this), { modelId, onRequest });
  }

  /** For a tool to call. */
  effect(...what) {
    this.events.push(`effect ${comparable(what)}`);
  }

  #eventsOf(kind) {
    return this.events.filter((event) => event.startsWith(kind)).map((event) => JSON.parse(event.slice(kind.length)));
  }

  get requests() {
    return this.#eventsOf("request");
  }

  get effects() {
    return this.#eventsOf("effect");
  }

  partsOf(turn, type) {
    return this.outcomes[turn].parts.filter((part) => part.type === type);
  }
}

export async function natively(pattern) {
  const world = new World(pattern);
  const memories = {};
  for (const text of world.pattern.turns) {
    world.run = (agent, { prompt, quiet, memory = agent.id ?? "", ...options } = {}) => {
      const messages = prompt === undefined ? (memories[memory] ??= []) : [];
      messages.push({ role: "user", content: prompt ?? text });
      return runNatively(agent, messages, options, world.pattern.answer);
    };
    const result = await world.pattern.turn(world, text).catch((error) => ({ failed: error.name }));
    world.results.push(JSON.parse(comparable(result)));
    world.counts.push({ events: world.events.length });
  }
  return world;
}

export class Comparison {
  #worlds = new Map();

  static async start() {
    return new Comparison(await TestServer.start({ timeoutMs: 120_000 }));
  }

  constructor(server) {
    this.server = server;
    const handler = (task) => {
      const world = this.#worlds.get(task.conversation);
      world.run = (agent, options) => run(task, agent, options);
      return world.pattern.turn(world, task.text, task);
    };
    server.serve(new Worker().task("agent", handler));
  }

  /** A world whose turns the caller submits to "agent", in the conversation `world.name`. */
  open(pattern) {
    const world = Object.assign(new World(pattern), { name: crypto.randomUUID() });
    this.#worlds.set(world.name, world);
    return world;
  }

  /** `crashAt` counts the commits of all turns, from 1. */
  async onMuster(pattern, crashAt = NEVER) {
    const world = this.open(pattern);
    const { controls } = this.server.internals;
    const answers = (question) => world.questions.push(question) && world.pattern.answer(question);
    controls.crashAt(crashAt);
    for (const message of world.pattern.turns) {
      try {
        const outcome = await this.server.run("agent", message, { conversation: world.name, tries_max: 1, answers });
        world.outcomes.push(outcome);
        world.results.push(JSON.parse(comparable(outcome.result)));
      } catch (error) {
        if (!(error instanceof TaskFailed)) throw error;
        world.results.push({ failed: error.code });
        world.failure = error;
      }
      world.counts.push({ outcomes: world.outcomes.length, commits: NEVER - controls.countdown });
    }
    world.crashedAt = controls.crashedAt;
    controls.crashAt(0);
    this.#worlds.delete(world.name);
    return world;
  }

  async compare(name, pattern) {
    const [native, plain] = [await natively(pattern), await this.onMuster(pattern)];
    const { isParallel, repeatsMax, check } = plain.pattern;
    const ordered = (items) => (isParallel ? items.toSorted() : items);
    const shown = (outcomes) =>
      outcomes.map(({ parts }) => ordered(parts.map(({ seq, id, call, ...part }) => comparable(part))));
    assert.ok(native.events.length > 0, "the pattern has done nothing");
    assert.deepEqual(plain.results, native.results, plain.failure?.details.traceback);
    assert.deepEqual(ordered(plain.events), ordered(native.events));
    await check(plain);

    // The short size has one crash, in the first two turns.
    const turns = plain.pattern.turns.slice(0, sized(2, Infinity));
    const counts = { ...native.counts[turns.length - 1], ...plain.counts[turns.length - 1] };
    const [results, events] = [native.results.slice(0, turns.length), native.events.slice(0, counts.events)];
    const all = Array.from({ length: counts.commits }, (_, place) => place + 1);
    for (const number of sized([all[crc32(name) % all.length]], all)) {
      const crashed = await this.onMuster({ ...pattern, turns }, number);
      try {
        assert.deepEqual(crashed.results, results, crashed.failure?.details.traceback);
        assert.deepEqual(shown(crashed.outcomes), shown(plain.outcomes.slice(0, counts.outcomes)));
        assert.deepEqual(new Set(crashed.events), new Set(events));
        const repeats = events.reduce(without, crashed.events);
        assert.ok(repeats.length <= repeatsMax, `it repeated ${repeats.join("\n")}`);
      } catch (cause) {
        throw new Error(`after a crash at commit ${number}, ${crashed.crashedAt}: ${cause.message}`, { cause });
      }
    }
  }

  /** What the pattern's turns add to the store, as step records and as states. */
  async storedBytes(pattern) {
    const before = await this.#storedBytes();
    const world = await this.onMuster({ ...pattern, isUnobserved: true });
    assert.equal(world.outcomes.length, world.pattern.turns.length, world.failure);
    return (await this.#storedBytes()) - before;
  }

  async #storedBytes() {
    const { DatabaseSync } = await import("node:sqlite");
    const store = new DatabaseSync(path.join(this.server.internals.folder, ".muster/muster.db"), { readOnly: true });
    const query = "SELECT (SELECT total(bytes) FROM steps) + (SELECT total(length(delta)) FROM turn_states) AS bytes";
    const { bytes } = store.prepare(query).get();
    store.close();
    return bytes;
  }
}

function without(events, event) {
  assert.ok(events.includes(event), `it lacks ${event}`);
  return events.toSpliced(events.indexOf(event), 1);
}
