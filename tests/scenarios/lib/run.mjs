// Runs one scenario with its own owner and worker process, and writes down everything that can be observed.

import { randomUUID } from "node:crypto";
import { inspect, isDeepStrictEqual } from "node:util";
import { sleep, until } from "../../harness/server.mjs";
import { Project } from "../../libraries/lib/project.mjs";
import { awaitsServer } from "../checker/check.mjs";
import { History } from "../checker/history.mjs";
import { ACTIONS, asClientOf, finish, interrupt, submit } from "./actions.mjs";
import { Colleague } from "./colleague.mjs";
import { Latecomer } from "./latecomer.mjs";
import { Market } from "./market.mjs";
import { tokenFor } from "./page.mjs";
import { DAY_MS, flatten, handlerOf, handlersOf, idIn, isOpen, isTurn, undosOf } from "./scenario.mjs";
import { Worker } from "./worker.mjs";
import { GIVE_UP_MS } from "./world.mjs";

/** Probes are at least a second apart. The server may keep a task from a worker that has lost it for 30 seconds. */
const PROBES_MAX = 35;
const CHILD_POLL_MS_MAX = 15_000;
const LINES_MAX = 5_000;
/** The default of `stream.retention_ms`. */
const STREAM_RETENTION_MS = DAY_MS;
/** A rushed action waits this long for the lines that it is meant to follow, because the work may print no more. */
const LINES_WAIT_MS_MAX = 1_000;
/** No scenario takes this long, so a task that waits for an absent worker counts as stuck. */
const STICKY_MS = 3_600_000;

/** The server rewrites a waiting cleanup or retry whenever it checks what that task waits for. */
const withoutCheckTimes = (name, value) => (name === "available_at" || name === "updated_at" ? undefined : value);

class Ended extends Error {}

export class Run {
  /** @type {import("../checker/history.mjs").Entry[]} */
  log = [];
  /** The owner's tasks when they were last read, the oldest first. */
  tasks = [];
  /** Cleanup tasks are kept apart, because they have no end user, and no action targets them. */
  cleanups = [];
  rules = new Map();
  /** Ends the responses that pages are still reading. */
  pages = new AbortController();
  linesUntilKill = Infinity;
  linesUntilDrain = Infinity;
  /** The release of a further worker that runs beside the others, if there is one. */
  releaseBeside;
  /** These run `code`. */
  #mainWorkers;
  #workerBeside;
  /** The index of the first line that this turn of the event loop has read. */
  #readingStart;
  /** @type {Colleague} */
  colleague;
  /** @type {Market | undefined} */
  market;
  #latecomer = new Latecomer(this);
  /** For each slow step that has begun: whether the run is still busy with cancelling its task. */
  #interruptions = new Map();
  #closers = [];

  /** The run ends early once `isDecided(log)` is true. */
  constructor(world, scenario, isDecided) {
    Object.assign(this, { world, scenario, isDecided });
    this.code = { version: 1, language: scenario.language, release: "old" };
    this.operations = flatten(scenario.handler);
    const { sticky, replicas } = scenario.setup;
    const settings = () => ({
      ...this.code,
      ...(sticky && { stickyMs: STICKY_MS }),
      handlers: this.#latecomer.addressedIn(this.market?.handlers ?? handlersOf(scenario)),
      undos: undosOf(scenario),
      env: this.market?.buyerEnvironment,
    });
    this.#mainWorkers = Array.from({ length: sticky || replicas ? 2 : 1 }, () => new Worker(this, settings));
    this.#workerBeside = new Worker(this, () => ({ ...settings(), release: this.releaseBeside }));
    this.colleague = new Colleague(this, settings);
  }

  async play() {
    try {
      this.project = await Project.open({ after: (close) => this.#closers.push(close) }, this.world.node);
      if (this.scenario.setup.seller) this.market = new Market(this);
      await this.market?.open();
      if (this.world.isCluster) this.note("cluster");
      await this.startWorkers();
      for (const action of this.scenario.actions.filter(({ early }) => early)) await this.act(action);
      await submit(this);
      for (const action of this.scenario.actions.filter(({ early }) => !early)) {
        await (action.rush ? this.#glimpse(action) : this.settle());
        await this.act(action);
      }
      await finish(this);
      await this.market?.noteLedger();
      this.note("finished");
    } catch (error) {
      if (!(error instanceof Ended)) this.note("error", { message: inspect(error) });
    } finally {
      this.pages.abort();
      for (const worker of this.workers) await worker.stop();
      for (const close of this.#closers) await close();
    }
    return this.log;
  }

  /** Reads the tasks while they may be running. The entry keeps what a deletion would otherwise hide from the checker. */
  async #glimpse({ linesFirst = 0 }) {
    const length = this.log.length + linesFirst;
    const end = Date.now() + LINES_WAIT_MS_MAX;
    while (this.log.length < length && Date.now() < end) await sleep(2);
    this.note("glimpse", { tasks: await this.readTasks(), cleanups: this.cleanups });
  }

  async act({ id, ...action }) {
    this.note("action", action);
    await ACTIONS[action.kind](this, action);
  }

  /** Interrupts a slow step that has begun for the first time. This happens beside the scenario's actions. */
  interruptIfSlow(effect, killWorker) {
    const op = this.operations.find(({ id, fault }) => id === effect.op && ["slow", "timeout"].includes(fault));
    if (!op || this.#interruptions.has(op.id)) return;
    this.#interruptions.set(op.id, true);
    interrupt(this, op, effect.task, killWorker)
      .catch((error) => this.note("error", { message: inspect(error) }))
      .finally(() => this.#interruptions.set(op.id, false));
  }

  note(type, fields) {
    this.log.push({ type, ...fields, at: this.world.now() });
    return this.log.at(-1);
  }

  /** Notes a worker's line. Pipes that are read together come in any order, so a task's attempts give the order. */
  noteLine(type, fields) {
    if (this.#readingStart === undefined) {
      this.#readingStart = this.log.length;
      setImmediate(() => (this.#readingStart = undefined));
    }
    const entry = this.note(type, fields);
    const isLater = ({ task, attempt, worker }) =>
      task === entry.task && attempt > entry.attempt && worker !== entry.worker;
    const place = this.log.slice(this.#readingStart).findIndex(isLater);
    if (place >= 0) this.log.splice(this.#readingStart + place, 0, this.log.pop());
    return entry;
  }

  /** A request below /api/v1, by default from the backend. */
  request(route, body, credential = { key: this.project.env.MUSTER_CLIENT_KEY }) {
    const [method, path] = route.split(" ");
    const headers = method === "POST" && this.world.isCluster ? { "idempotency-key": randomUUID() } : {};
    return this.send(method, `/api/v1${path}`, { ...credential, body, headers });
  }

  /** Repeats a request while the node is unavailable. */
  send(method, path, options) {
    const send = async () => {
      const answer = await this.world.node.request(method, path, options);
      return answer.status !== 503 && { ...answer, ok: answer.status < 300 };
    };
    return until(`${method} ${path}`, send, GIVE_UP_MS, 1_000);
  }

  async ok(...request) {
    const { ok, data, text } = await this.request(...request);
    if (!ok) throw new Error(`${request[0]}: ${text}`);
    return data;
  }

  get owner() {
    return { token: this.project.owner.token };
  }

  get workers() {
    return [...this.#ownWorkers, this.#latecomer.worker, ...(this.market ? [this.market.worker] : [])];
  }

  /** The workers of the scenario's own owner, which are away together. */
  get #ownWorkers() {
    return [
      ...this.#mainWorkers,
      ...(this.releaseBeside ? [this.#workerBeside] : []),
      ...(this.colleague.hasWork ? [this.colleague.worker] : []),
    ];
  }

  get hasWorker() {
    return this.#mainWorkers[0].isPresent;
  }

  /** Replaces the workers that run other code. */
  async deploy(changes) {
    const code = { ...this.code, ...changes };
    await this.#workerBeside.stop();
    this.releaseBeside = undefined;
    if (!isDeepStrictEqual(code, this.code)) await this.stopWorkers();
    this.code = code;
    await this.startWorkers();
  }

  /** Starts a worker with this release, and leaves the main workers running. */
  async deployBeside(release) {
    if (release !== this.releaseBeside) await this.#workerBeside.stop();
    this.releaseBeside = release;
    await this.startWorkers();
  }

  startWorkers() {
    return Promise.all(this.#ownWorkers.map((worker) => worker.start()));
  }

  stopWorkers() {
    return Promise.all(this.#ownWorkers.map((worker) => worker.stop()));
  }

  async #replaceIfDead(worker) {
    if (await worker.replaceIfEnded()) return;
    this.note("crashed", { message: worker.program.err.slice(-500) });
    throw new Ended();
  }

  /** A draining worker may be streaming the child of a killed one, so no worker's replacement may wait for another's exit. */
  #replaceEndedWorkers() {
    const areReplaced = async () => {
      for (const worker of this.workers) await this.#replaceIfDead(worker);
      return !this.workers.some(({ program }) => program?.signal);
    };
    return until("the signalled workers have exited", areReplaced, GIVE_UP_MS);
  }

  /** All items of a list, the oldest first. */
  async list(path, credential) {
    const items = await this.ok(`GET ${path}${path.includes("?") ? "&" : "?"}limit=100`, undefined, credential);
    if (items.length === 100) throw new Error(`${path} has more items than one page lists`);
    return items.reverse();
  }

  async readTasks() {
    const read = (capability) => this.list(`/tasks?capability=${capability}&descendants=true`, this.owner);
    const tasks = [...(await read("script")), ...(this.market ? await read(this.market.name) : [])];
    this.cleanups = tasks
      .filter(({ outcome }) => outcome)
      .map(({ input, ...task }) => {
        const name = task.outcome.undoing?.step ?? handlerOf({ input });
        return { ...task, op: name && idIn(name), of: task.outcome.task_id };
      });
    this.tasks = tasks
      .filter(({ outcome }) => !outcome)
      .map(({ input, ...task }) => ({ ...task, handler: handlerOf({ input }) }));
    return this.tasks;
  }

  /** A task that was parked before it knew its child's id looks again after a few seconds, without a skip. */
  #pollsForChild({ id, updated_at }) {
    const open = new History(this.scenario, this.log).openOperations(id, { index: this.log.length });
    const isRecent = this.world.now() - Date.parse(updated_at) < CHILD_POLL_MS_MAX;
    return isRecent && open.some(({ kind }) => kind === "call" || kind === "map");
  }

  /** Whether the event of a negotiation or a vote is on its way to a task. */
  #awaitsNews({ id }) {
    const [history, now] = [new History(this.scenario, this.log), { index: this.log.length }];
    const lines = history.runBefore(id, now);
    const negotiates = (op) => lines.findLast((line) => line.op === `${op.id}/deal`)?.type === "begun";
    return history
      .openOperations(id, now)
      .some((op) => (op.kind === "vote" || negotiates(op)) && this.market.isAnswered(op));
  }

  /**
   * Whether cleanups may be waiting for a killed worker to report that its steps have stopped. A skip then stands in for the
   * minute that they wait. A killed node can lose such a report too.
   */
  get awaitsKilledWorker() {
    const open = this.cleanups.filter(isOpen);
    const isKill = ({ type, signal }) => type === "signalled" && signal === "SIGKILL";
    const mayLackReport = this.world.isCluster || this.log.some(isKill);
    return this.hasWorker && mayLackReport && open.length > 0 && open.every(({ attempt }) => attempt === 0);
  }

  /** Whether a rule may keep a task from running while no other task runs. */
  get #isLimited() {
    return [...this.rules.values()].some((rule) => ["pause", "day", "month"].includes(rule));
  }

  /**
   * A step that has had its effect waits for a rule or a budget on its worker, whose slot other tasks may need. `finish`
   * removes both limits, so a step that hangs for another reason is found then.
   */
  get #mayWaitOnWorker() {
    const isSpent = this.tasks.some(({ waiting_for }) => waiting_for?.includes("budget"));
    return (this.#isLimited || isSpent) && this.tasks.some(({ status }) => status === "in_progress");
  }

  /** Whether a task should change without a further action. `probes` have passed since anything last changed. */
  #isBusy(task, probes) {
    const isSold = Boolean(task.price ?? task.up_to);
    if (probes > 0 && this.#mayWaitOnWorker) return false;
    // A task that names its provider stays in progress when it loses its worker, even while a rule holds it.
    if (!isOpen(task) || (task.status !== "pending" && !(isSold && task.held_by))) return isOpen(task);
    // The checker says whether a held task should continue, in `awaitsServer`.
    if (task.hold) return false;
    if (task.waiting_for_cleanup) return !this.cleanups.some(isOpen);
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
    if (isTurn(task) && task.attempt === 0 && (others.some(isAhead) || this.cleanups.some(isOpen))) return false;
    if (waits.includes("tasks") && this.tasks.some(wakesIt)) return true;
    if (waits.includes("time") && !waits.includes("tasks") && this.#pollsForChild(task)) return true;
    if (this.market && waits.includes("event") && !waits.includes("budget") && this.#awaitsNews(task)) return true;
    if (waits.join() === "tasks") return !others.some((other) => other.parent_task_id === task.id);
    if (task.held_by && this.#isLimited) return false;
    if (waits.length > 0 && !task.held_by) return false;
    if (isSold) return this.market.worker.isPresent;
    return this.hasWorker && (task.version ?? 0) <= this.code.version;
  }

  /** Sends a task through the same node and each worker. Counting these measures time in the machine's own speed. */
  async #probe() {
    await sleep(1_000);
    for (const worker of this.workers.filter((one) => one.isPresent && one !== this.#latecomer.worker)) {
      const provider = this.#ownWorkers.includes(worker) ? {} : { provider_agent_id: this.market.sellerId };
      const { id } = await this.ok("POST /tasks", { capability: "probe", input: { text: "probe" }, ...provider });
      const isOver = async () => worker.program.code !== undefined || !isOpen(await this.ok(`GET /tasks/${id}`));
      await until("the probe has ended", isOver, GIVE_UP_MS);
    }
  }

  get #snapshot() {
    const workers = this.#ownWorkers.filter(({ isPresent }) => isPresent).map(({ program }) => program.runs);
    return {
      tasks: this.tasks,
      cleanups: this.cleanups,
      market: this.market?.state,
      workers,
      isLimited: this.#isLimited,
    };
  }

  #awaitsServer() {
    return awaitsServer(this.scenario, [...this.log, { type: "settled", ...this.#snapshot, at: this.world.now() }]);
  }

  /** Waits until nothing more happens without an action. `isBusy` says which tasks still have to change. */
  async settle(isBusy = (task, probes) => this.#isBusy(task, probes)) {
    const begun = Date.now();
    for (let [last, unchanged, probes] = ["", 0, 0]; ;) {
      await this.#replaceEndedWorkers();
      const observed = [await this.readTasks(), this.cleanups, await this.market?.read(), this.log.length];
      const state = JSON.stringify(observed, withoutCheckTimes);
      [last, unchanged, probes] = state === last ? [last, unchanged + 1, probes] : [state, 0, 0];
      await this.#latecomer.serveIfAsked();
      const busy = this.tasks.filter((task) => isBusy(task, probes));
      // A cleanup that a probe has overtaken is waiting for something other than a worker.
      const isHeld = this.awaitsKilledWorker && probes > 0;
      const isCleaningUp = this.hasWorker && this.cleanups.some(isOpen) && !isHeld;
      const isInterrupting = [...this.#interruptions.values()].includes(true);
      const isAtRest = busy.length === 0 && !isCleaningUp && !isInterrupting && !this.market?.isBusy;
      // After the last probe, the snapshot shows the checker what the server has not done.
      if (unchanged > 0 && isAtRest && (probes === PROBES_MAX || !this.#awaitsServer())) break;
      if (probes === PROBES_MAX || this.log.length > LINES_MAX) {
        const task = busy.find(({ status }) => status !== "pending") ?? busy.at(-1);
        this.note("stuck", { ...this.#snapshot, task: task?.id });
        throw new Ended();
      }
      if (Date.now() - begun > GIVE_UP_MS) throw new Error("the scenario did not come to rest");
      if (unchanged < 10) await sleep(isAtRest && unchanged === 0 ? 60 : 150 + 50 * unchanged);
      else await this.#probe().then(() => (probes += 1));
    }
    this.note("settled", this.#snapshot);
    await this.#readUsage();
    await this.market?.noteDeliveries();
    await this.#readOutput();
    await this.#readFailedCleanups();
    await this.#readHolds();
    await this.#latecomer.registerIfMissed();
    if (this.isDecided(this.log)) throw new Ended();
  }

  /** The text that a reader of a task gets. It is undefined if the task has been deleted. */
  async textOf({ id, output }) {
    const { ok, status, data, text } = await this.request(`GET /tasks/${id}/history?last=0`, undefined, this.owner);
    if (status === 404) return undefined;
    if (!ok) throw new Error(`the history of ${id}: ${text}`);
    // The history of a task that has written nothing shows its result instead.
    const isWritten = (part) => part.type === "text" && !part.parent && part.text !== output;
    const written = data.at(-1).parts.filter(isWritten);
    return written.map((part) => part.text).join("");
  }

  /** Notes the text of each completed task. */
  async #readOutput() {
    if (!this.operations.some(({ kind, writes }) => writes || kind === "write")) return;
    for (const task of this.tasks.filter(({ status }) => status === "completed")) {
      if (this.log.some((entry) => entry.type === "output" && entry.task === task.id)) continue;
      // A task can complete while the run waits for a skip, which then removes its stream.
      if (this.world.now() - Date.parse(task.completed_at) > STREAM_RETENTION_MS) continue;
      const text = await this.textOf(task);
      if (text !== undefined) this.note("output", { task: task.id, text });
    }
  }

  /** Notes what the end user is told about each held turn. */
  async #readHolds() {
    for (const { id } of this.tasks.filter((task) => task.hold && isTurn(task))) {
      const { ok, data } = await this.request(`GET /tasks/${id}`, undefined, { token: await tokenFor(this, "read") });
      if (ok && data.hold) this.note("hold shown", { task: id, value: data.hold });
    }
  }

  /** Notes what a task's client is told about each of its cleanups that has failed. */
  async #readFailedCleanups() {
    for (const { id, of, op } of this.cleanups.filter(({ status }) => status === "failed")) {
      const task = this.tasks.find((one) => one.id === of);
      if (!task || this.log.some(({ type, cleanup }) => type === "listed" && cleanup === id)) continue;
      const { cleanups } = await this.ok(`GET /tasks/${of}/cleanups`, undefined, asClientOf(this, task));
      const listed = cleanups.find(({ task_id }) => task_id === id);
      this.note("listed", { task: of, cleanup: id, op, value: listed?.task_status });
    }
  }

  async #readUsage() {
    for (const { id } of this.tasks.filter((task) => !isOpen(task))) {
      if (this.log.some(({ type, task }) => type === "usage" && task === id)) continue;
      const { ok, data } = await this.request(`GET /tasks/${id}/usage`, undefined, this.owner);
      if (ok) this.note("usage", { task: id, tokens: Number(data.own.tokens ?? 0), budget: data.budget });
    }
  }
}
