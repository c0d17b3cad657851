// A model of the server's side of one task, on which a handler runs for several attempts.

import { setTimeout as sleep } from "node:timers/promises";
import { Attempt } from "../typescript/dist/worker/attempt/attempt.js";
import { supervise } from "../typescript/dist/worker/attempt/supervisor.js";
import { callHandler } from "../typescript/dist/worker/runtime/consumer.js";
import { createWorkerTask } from "../typescript/dist/worker/task.js";
import { overTheWire } from "./server.mjs";

/** Parks the task in every attempt until `model.skipSleeps` has been called. */
export const park = (task) => task.sleep(3_600_000);

export class TaskModel {
  /** By their numbers. */
  records = new Map();
  warnings = [];
  /** The waits for which the deadline was extended, in milliseconds. */
  extensions = [];
  text = "";
  /** The REST requests, each with the last segment of its path as `route`. */
  requests = [];
  /** The functions that answer REST requests, by route. By default, a child completes at once. */
  routes = {
    children: ({ children }) => children.map(({ task }) => this.createChild(task)),
    records: () => ({ records: [], next: null }),
  };
  /** The inputs of the children, by their idempotency keys. */
  children = new Map();
  /** The latest attempt. */
  attempt;
  /** Whether the worker can keep a parked task, and the requests with which it has. */
  canKeep = true;
  keptReleases = [];
  /** Resolves when the server wakes a kept task. */
  wake = ({ sleep_ms }) => sleep(sleep_ms);
  #attemptCount = 0;
  #isNewClaim = false;
  #finalChars = 0;

  constructor(task = {}) {
    this.task = { id: "task-1", ...task };
    this.keySeed = this.task.id;
  }

  get warningCodes() {
    return [...new Set(this.warnings.map(({ code }) => code))];
  }

  record(name) {
    return [...this.records.values()].find((record) => record.name === name);
  }

  createChild({ key, input, capability }) {
    this.children.set(key, input);
    return { child: { id: key, capability, status: "completed", output: "done", completed_at: new Date().toJSON() } };
  }

  skipSleeps() {
    for (const record of this.records.values()) {
      if (record.kind === "sleep") record.state.until = 0;
    }
  }

  /** Turns the model into a retry of the task. */
  retry() {
    const earlier_task_ids = [...(this.task.earlier_task_ids ?? []), this.task.id];
    this.task = { id: `task-${earlier_task_ids.length + 1}`, earlier_task_ids };
    for (const record of this.records.values()) {
      Object.assign(record, { attempt: 0, marks: undefined, status: record.status.replace("failed", "pending") });
    }
  }

  #claim() {
    this.#attemptCount += 1;
    this.#isNewClaim = true;
    const records = overTheWire([...this.records.values()].sort((a, b) => a.number - b.number));
    const claim = { task: this.task, attempt: this.#attemptCount, last_seq: this.text.length, key_seed: this.keySeed };
    return records.length > 0 ? { ...claim, records: { records, next: null } } : claim;
  }

  #append({ content = "", part, resume, restart }) {
    if (restart) this.#finalChars = 0;
    if (restart || (this.#isNewClaim && !resume)) this.text = this.text.slice(0, this.#finalChars);
    this.#isNewClaim = false;
    this.text += content;
    if (part?.type === "step") this.#finalChars = this.text.length;
  }

  /** Runs the next attempt, and returns the request that ended it. */
  async run(handler) {
    let end;
    const send = async (action, fields) => {
      const { records = [], warnings = [] } = overTheWire(fields);
      if (action === "stream_chunk") this.#append(fields);
      for (const record of records) this.records.set(record.number, record);
      this.warnings.push(...warnings);
      if (fields.needs_ms) this.extensions.push(fields.needs_ms);
      if (action !== "renew" && action !== "stream_chunk") end = { action, ...overTheWire(fields) };
    };

    const request = async (_method, path, body) => {
      const route = path.split("?")[0].split("/").at(-1);
      this.requests.push({ route, ...overTheWire(body ?? {}) });
      return this.routes[route]?.(body) ?? {};
    };
    const api = { request, requestOnce: request, events: (...args) => this.routes.events(...args) };

    const keep = async (attempt, release) => {
      this.keptReleases.push(release);
      await this.wake(release);
      attempt.takeClaim(this.#claim());
    };
    const transport = { api, send, keep, canKeep: this.canKeep, needsSlot: true, reportFailure() {} };
    const attempt = new Attempt(transport, this.#claim());
    this.attempt = attempt;
    await supervise(attempt, () => callHandler({ capability: "job", handler }, createWorkerTask(attempt)));
    return end;
  }

  /** Runs the handler until it parks, and then replays it to its end. */
  async runTwice(handler) {
    await this.run(handler);
    this.skipSleeps();
    return this.run(handler);
  }
}

/** Returns the code of the stop that has ended an attempt, and whether the server would hold the task. */
export const stopOf = ({ error, diverged = false }) => [error?.details.warning ?? error?.type, diverged];

/** Returns a function that makes step functions, which log their names and fail for as many times as given. */
export function effects(failures = {}) {
  const effect = (name) => () => {
    const failureCount = effect.log.filter((entry) => entry === `${name} failed`).length;
    const fails = failureCount < (failures[name] ?? 0);
    effect.log.push(fails ? `${name} failed` : name);
    if (fails) throw Object.assign(new Error(`${name} is down`), { isDeclined: () => true });
    return name;
  };
  effect.log = [];
  return effect;
}
