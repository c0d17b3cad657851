// Runs one scenario with its own owner and worker process, and writes down everything that can be observed.

import { randomUUID } from "node:crypto";
import { createInterface } from "node:readline";
import { sleep, until } from "../../harness/server.mjs";
import { Project } from "../../libraries/lib/project.mjs";
import { History } from "../checker/history.mjs";
import { ACTIONS, finish, submit } from "./actions.mjs";
import { handlerOf, handlersOf, isOpen, isTurn } from "./scenario.mjs";
import { GIVE_UP_MS, removeClockFiles } from "./world.mjs";

/** Probes are at least a second apart. The server may keep a task from a worker that has lost it for 30 seconds. */
const PROBES_MAX = 35;
const CHILD_POLL_MS_MAX = 15_000;
const LINES_MAX = 5_000;

/** A worker waits through any outage, so it would outlive an interrupted run. */
const workers = new Set();
process.on("exit", () => {
  for (const worker of workers) worker.kill();
});

class Ended extends Error {}

export class Run {
  /** @type {import("../checker/history.mjs").Entry[]} */
  log = [];
  /** The owner's tasks when they were last read, the oldest first. */
  tasks = [];
  rules = new Map();
  /** Ends the responses that pages are still reading. */
  pages = new AbortController();
  linesUntilKill = Infinity;
  #worker;
  #cleanups = [];

  /** The run ends early once `isDecided(log)` is true. */
  constructor(world, scenario, isDecided) {
    Object.assign(this, { world, scenario, isDecided, code: { version: 1, language: scenario.language } });
  }

  async play() {
    try {
      this.project = await Project.open({ after: (cleanup) => this.#cleanups.push(cleanup) }, this.world.node);
      await this.startWorker();
      await submit(this);
      for (const action of this.scenario.actions) {
        await (action.rush ? this.readTasks() : this.settle());
        await this.act(action);
      }
      await finish(this);
      this.note("finished");
    } catch (error) {
      if (!(error instanceof Ended)) this.note("error", { message: error.stack });
    } finally {
      this.pages.abort();
      await this.stopWorker();
      for (const cleanup of this.#cleanups) await cleanup();
    }
    return this.log;
  }

  async act({ id, ...action }) {
    this.note("action", action);
    await ACTIONS[action.kind](this, action);
  }

  note(type, fields) {
    this.log.push({ type, ...fields, at: this.world.now() });
    return this.log.at(-1);
  }

  /** A request below /api/v1, by default from the backend. It is repeated while the node is unavailable. */
  request(route, body, credential = { key: this.project.env.MUSTER_CLIENT_KEY }) {
    const [method, path] = route.split(" ");
    const headers = method === "POST" && this.world.isCluster ? { "idempotency-key": randomUUID() } : {};
    const send = async () => {
      const answer = await this.world.node.request(method, `/api/v1${path}`, { ...credential, body, headers });
      return answer.status !== 503 && { ...answer, ok: answer.status < 300 };
    };
    return until(route, send, GIVE_UP_MS, 1_000);
  }

  async ok(...request) {
    const { ok, data, text } = await this.request(...request);
    if (!ok) throw new Error(`${request[0]}: ${text}`);
    return data;
  }

  get owner() {
    return { token: this.project.owner.token };
  }

  async startWorker() {
    if (this.#worker) return;
    const { version, language } = this.code;
    const worker = this.project.startWorker({
      language,
      version,
      continues: version === 2 ? [1] : [],
      slots: this.scenario.setup.slots ?? 1,
      handlers: handlersOf(this.scenario),
      probe: true,
      env: { ...this.world.environment, MUSTER_URL: this.world.workerUrl },
    });
    this.#worker = worker;
    workers.add(worker);
    createInterface({ input: worker.process.stdout }).on("line", (line) => {
      // A kill can cut the last line short.
      if (!line.endsWith("}")) return;
      const { type, ...fields } = JSON.parse(line);
      this.note(type, { ...fields, version, language });
      if (type === "effect") this.world.killNode();
      if ((this.linesUntilKill -= 1) === 0 || fields.op === "crash") worker.kill();
    });
    await until("the worker serves", () => /Serving/.test(worker.err) || worker.code !== undefined, GIVE_UP_MS);
    if (/Serving/.test(worker.err) || worker.process.killed) return;
    // A library gives up if its first connection fails, as it does while the balancer still uses a killed node.
    if (!this.world.isCluster || this.project.programs.length > 50) throw new Error(worker.err);
    await this.stopWorker();
    await this.startWorker();
  }

  async stopWorker() {
    const worker = this.#worker;
    if (!worker) return;
    this.#worker = undefined;
    await worker.kill();
    workers.delete(worker);
    removeClockFiles(worker.process.pid);
  }

  async #replaceDeadWorker() {
    if (this.#worker?.process.killed) {
      await this.stopWorker();
      this.note("killed");
      await this.startWorker();
    } else if (this.#worker?.code !== undefined) {
      this.note("crashed", { message: this.#worker.err.slice(-500) });
      throw new Ended();
    }
  }

  async readTasks() {
    const tasks = await this.ok("GET /tasks?capability=script&descendants=true&limit=100", undefined, this.owner);
    if (tasks.length === 100) throw new Error("the scenario has more tasks than one page lists");
    this.tasks = tasks.reverse().map(({ input, ...task }) => ({ ...task, handler: handlerOf({ input }) }));
    return this.tasks;
  }

  /** A task that was parked before it knew its child's id looks again after a few seconds, without a skip. */
  #pollsForChild({ id, updated_at }) {
    const open = new History(this.scenario, this.log).openOperations(id, { index: this.log.length });
    const isRecent = this.world.now() - Date.parse(updated_at) < CHILD_POLL_MS_MAX;
    return isRecent && open.some(({ kind }) => kind === "call" || kind === "map");
  }

  /** Whether a task should change without a further action. */
  #isBusy(task) {
    if (task.status !== "pending") return isOpen(task);
    // The end of a parent only marks its children, and a later transaction cancels them.
    const parent = this.tasks.find(({ id }) => id === task.parent_task_id);
    if (["failed", "cancelled"].includes(parent?.status) && !task.retry_of) return true;
    const waits = task.waiting_for ?? [];
    const others = this.tasks.filter((other) => other !== task && isOpen(other));
    // A parent does not wait for a retry that a client has made of its child, because it has the child's failure already.
    const wakesIt = ({ id, parent_task_id, handler, status, completed_at }) =>
      parent_task_id === task.id &&
      !this.log.some(({ created }) => created === id) &&
      /^(call|item)/.test(handler) &&
      status === "completed" &&
      completed_at > task.updated_at;
    // A conversation runs one turn at a time, and a person's message may pass an instruction.
    const isAhead = (other) => isTurn(other) && (other.attempt > 0 || other.held_by || other.id < task.id);
    if (isTurn(task) && task.attempt === 0 && others.some(isAhead)) return false;
    if (waits.includes("tasks") && this.tasks.some(wakesIt)) return true;
    if (waits.includes("time") && !waits.includes("tasks") && this.#pollsForChild(task)) return true;
    if (waits.join() === "tasks") return !others.some((other) => other.parent_task_id === task.id);
    if (task.held_by && ["pause", "day", "month"].some((rule) => [...this.rules.values()].includes(rule))) return false;
    if (waits.length > 0 && !task.held_by) return false;
    return this.#worker !== undefined && (task.version ?? 0) <= this.code.version;
  }

  /** Sends a task through the same node and worker process. Counting these measures time in the machine's own speed. */
  async #probe() {
    await sleep(1_000);
    if (!this.#worker) return;
    const { id } = await this.ok("POST /tasks", { capability: "probe", input: { text: "probe" } });
    const isOver = async () => this.#worker.code !== undefined || !isOpen(await this.ok(`GET /tasks/${id}`));
    await until("the probe has ended", isOver, GIVE_UP_MS);
  }

  /** Waits until nothing more happens without an action. `isBusy` says which tasks still have to change. */
  async settle(isBusy = (task) => this.#isBusy(task)) {
    const begun = Date.now();
    for (let [last, unchanged, probes] = ["", 0, 0]; ; ) {
      await this.#replaceDeadWorker();
      const state = JSON.stringify([await this.readTasks(), this.log.length]);
      [last, unchanged, probes] = state === last ? [last, unchanged + 1, probes] : [state, 0, 0];
      const busy = this.tasks.filter(isBusy);
      if (unchanged > 0 && busy.length === 0) break;
      if (probes === PROBES_MAX || this.log.length > LINES_MAX) {
        this.note("stuck", {
          tasks: this.tasks,
          task: (busy.find(({ status }) => status !== "pending") ?? busy.at(-1))?.id,
        });
        throw new Ended();
      }
      if (Date.now() - begun > GIVE_UP_MS) throw new Error("the scenario did not come to rest");
      if (unchanged < 10) await sleep(busy.length ? 150 + 50 * unchanged : 60);
      else await this.#probe().then(() => (probes += 1));
    }
    this.note("settled", { tasks: this.tasks });
    await this.#readUsage();
    if (this.isDecided(this.log)) throw new Ended();
  }

  async #readUsage() {
    for (const { id } of this.tasks.filter((task) => !isOpen(task))) {
      if (this.log.some(({ type, task }) => type === "usage" && task === id)) continue;
      const { ok, data } = await this.request(`GET /tasks/${id}/usage`, undefined, this.owner);
      if (ok) this.note("usage", { task: id, tokens: Number(data.own.tokens ?? 0), budget: data.budget });
    }
  }
}
