// `muster-agents/testing`: runs handlers in a test, on a real node that lasts as long as that test.
//
// A node is a Muster server process. `TestServer` starts one, and drives each task to its end. A task that is waiting
// without a worker is called parked. Whenever all tasks are parked, `TestServer` answers a question, sends an event, or
// advances the node's clock. To be able to advance the clock, it starts the node with the setting `drills.enabled`.

import { setTimeout as sleep } from "node:timers/promises";
import { isDeepStrictEqual } from "node:util";
import { ReadOnlyApi } from "../check/attempt.js";
import { Check, type CheckedTask } from "../check/index.js";
import { toDecimal, toMicros } from "../client/agents/amounts.js";
import { Api } from "../client/http/api.js";
import {
  Client,
  type ScheduleOwner,
  type ScheduleView,
  type SubmitOptions,
  type Target,
  type TaskHandle,
  type Team,
} from "../client/index.js";
import { checkOptionNames } from "../client/option-names.js";
import { type Amount, SUBMIT_OPTIONS } from "../client/tasks/options.js";
import { describeHold } from "../client/tasks/queue-watch.js";
import type { Accepted, Parsed, Schema } from "../client/typed/schema.js";
import type { TaskType } from "../client/typed/task-type.js";
import type { Json, Part, Question, TaskWarning } from "../client/values.js";
import { now, clockOffset } from "../worker/attempt/clock.js";
import type { Handler } from "../worker/runtime/consumer.js";
import { awaitedLater } from "../worker/errors.js";
import type { Worker } from "../worker/worker.js";
import { createAgent, newSigningKey, openToEverybody, type TestAgent } from "./agents.js";
import { describeChanges, Ledger } from "./ledger.js";
import { reportUnusedMocks, type StepMock, StepMocks } from "./step-mocks.js";
import { TemporaryNode } from "./temporary-node.js";
import { TestControls, type TaskRow, TestWorker } from "./test-worker.js";

export type { CheckedTask, TestAgent };

const POLL_MS = 10;
/** The types of the parts that are not the handler's own output. */
const SERVER_PART_TYPES = ["step", "wait", "answer", "task"];

/** The options of `TestServer.start`. */
export interface TestServerOptions {
  /** Server settings, such as "queue.grace_ms=200". */
  settings?: string[];
  /** How long each method waits before it fails, in milliseconds. The default is 30 seconds. */
  timeoutMs?: number;
}

/** The options of `TestServer.serve`. */
export interface ServeOptions {
  /** Runs the worker as this agent instead of the default worker agent. */
  agent?: TestAgent;
  /** Mock handlers for the child tasks that your handler submits, keyed by capability name. */
  children?: Record<string, Handler>;
  /** Maps step names to mock functions, which run instead of the real step functions. */
  steps?: Record<string, (...args: never[]) => unknown>;
}

/** The options of `TestServer.run`. */
export interface RunOptions extends SubmitOptions {
  /**
   * The answers to the task's questions. Pass a list of answers in order, or a function that receives a question and
   * returns its answer.
   */
  answers?: unknown[] | ((question: Question) => unknown);
  /**
   * The events to send to the task, grouped by event name, as in `{ paid: [{ amount: 5 }] }`. Each list item is the
   * body of one event. Each call to `task.receive("paid")`, in the task or in a child task, then receives the next
   * item. If no item is left, the call times out, or fails the test if it has no `timeoutMs`.
   */
  events?: Record<string, unknown[]>;
}

/** The result and the streamed output of a completed task. */
export interface Outcome<Output = Json> {
  result: Output;
  text: string;
  parts: Part[];
  /** The warnings that Muster has stored with the task. */
  warnings: TaskWarning[];
  task: TaskHandle<Output>;
}

const unsentOf = (events: Record<string, unknown[]>): Map<string, unknown[]> =>
  new Map(Object.entries(events).map(([name, bodies]) => [name, bodiesOf(name, bodies)]));

function bodiesOf(name: string, bodies: unknown[]): unknown[] {
  if (!Array.isArray(bodies)) throw new TypeError(`events['${name}'] must be a list of event bodies`);
  return [...bodies];
}

function inOrder(answers: unknown[]): (question: Question) => unknown {
  const remaining = [...answers];
  return ({ prompt }) => {
    if (remaining.length === 0) {
      throw new Error(
        `no answer is left for the question '${prompt}'. Add another answer to the test's \`answers\` option`,
      );
    }
    return remaining.shift();
  };
}

/**
 * Normalizes an outcome for comparison. It removes the parts' sequence numbers and ids, and joins adjacent texts,
 * because these details differ between runs.
 */
function comparable(outcome: Outcome): object {
  const parts: Record<string, unknown>[] = [];
  const parents = [...new Set(outcome.parts.map(({ parent }) => parent))];
  for (const part of outcome.parts) {
    const fields: Record<string, unknown> = { ...part, seq: undefined, id: undefined, call: undefined };
    if (part.parent !== undefined) fields.parent = parents.indexOf(part.parent);
    const last = parts.at(-1);
    const isText = part.type === "text" || part.type === "reasoning";
    if (isText && last && isDeepStrictEqual({ ...last, text: "" }, { ...fields, text: "" })) {
      last.text = [last.text, fields.text].join("");
    } else {
      parts.push(fields);
    }
  }

  return { ...outcome, parts, warnings: undefined, task: undefined };
}

/**
 * Adds one warning for each code that only the crashed runs have. `repetition` is the last run, which had no crash. Its
 * warnings may come merely from repeating the task.
 */
function withCrashWarnings(first: Outcome, crashWarnings: TaskWarning[], repetition: Outcome): Outcome {
  const knownCodes = new Set([...first.warnings, ...repetition.warnings].map(({ code }) => code));
  const warnings = [...first.warnings];
  for (const warning of crashWarnings) {
    if (!knownCodes.has(warning.code)) warnings.push(warning);
    knownCodes.add(warning.code);
  }
  return { ...first, warnings };
}

function describe({ waiting, capability, hold }: TaskRow): string {
  if (hold) return `a task of '${capability}'. ${describeHold(hold)}`;
  return `${waiting ? "a worker" : "the handler"} of '${capability}'`;
}

const ownId = async (api: Api): Promise<string> => (await api.request<{ id: string }>("GET", "/api/v1/agents/me")).id;

async function until(node: TemporaryNode, ms: number, condition: () => unknown, what: () => string): Promise<void> {
  const deadline = performance.now() + ms;
  while (!(await condition())) {
    if (node.failure) throw node.failure;
    if (performance.now() > deadline) throw new Error(`timed out while waiting for ${what()}`);
    await sleep(POLL_MS);
  }
}

/** A temporary Muster node for testing a worker's handlers. */
export class TestServer {
  readonly url: string;
  /** Environment variables with the node's URL and keys. Pass them to any subprocess that your test starts. */
  readonly env: Record<string, string>;
  readonly client: Client;
  /**
   * The id of the agent that the test server creates for your workers. A worker connects as this agent unless you pass
   * the `agent` option to `serve`.
   */
  readonly workerId: string;
  readonly #node: TemporaryNode;
  readonly #timeoutMs: number;
  readonly #workerKey: string;
  readonly #api: Api;
  readonly #operator: Api;
  readonly #ledger: Ledger;
  readonly #controls = new TestControls();
  readonly #serving = new Map<Worker, Promise<unknown>>();
  readonly #starts: Promise<void>[] = [];
  readonly #stepMocks: StepMocks[] = [];
  #publishingAgent: Promise<void> | undefined;
  #workersFailure: Error | undefined;

  /** Starts a node with an empty store. */
  static async start(options: TestServerOptions = {}): Promise<TestServer> {
    checkOptionNames("a test server", options, ["settings", "timeoutMs"]);
    const { settings = [], timeoutMs = 30_000 } = options;
    // The agents that `agent` creates have different owners, and must be able to hire each other.
    const node = new TemporaryNode(["drills.enabled=true", "accounts.new_agents=everybody", ...settings]);
    try {
      await until(
        node,
        timeoutMs,
        () => node.hasStarted,
        () => `the node to start: ${node.log}`,
      );
      const { url, worker: key } = node.readKeys();
      return new TestServer(node, timeoutMs, await ownId(new Api({ url, key }, "MUSTER_KEY")));
    } catch (error) {
      await node.remove();
      throw error;
    }
  }

  private constructor(node: TemporaryNode, timeoutMs: number, workerId: string) {
    const { url, worker, client, operator, signing = newSigningKey() } = node.readKeys();
    this.url = url;
    this.env = { MUSTER_URL: url, MUSTER_KEY: worker, MUSTER_CLIENT_KEY: client, MUSTER_SIGNING_KEY: signing };
    this.workerId = workerId;
    this.client = new Client({ url, key: client });
    this.#node = node;
    this.#timeoutMs = timeoutMs;
    this.#workerKey = worker;
    this.#api = new Api({ url, key: client }, "MUSTER_CLIENT_KEY");
    this.#operator = new Api({ url, key: operator }, "MUSTER_CLIENT_KEY");
    this.#ledger = new Ledger(this.#operator);
  }

  /**
   * Used by the framework comparison tests, which crash a whole conversation and measure the store.
   * @internal
   */
  get internals(): { controls: TestControls; folder: string } {
    return { controls: this.#controls, folder: this.#node.folder };
  }

  /**
   * Creates an agent in a separate account, with the given balance and a signing key. The default DID is
   * `did:test:<name>`.
   */
  async agent(name: string, options: { balance?: Amount; did?: string } = {}): Promise<TestAgent> {
    checkOptionNames("agent()", options, ["balance", "did"]);
    const { balance = 0, did } = options;
    const micros = toMicros(balance, "`balance`");
    const agent = await createAgent(this.#operator, name, did ?? `did:test:${encodeURIComponent(name)}`);
    await this.#ledger.adjust(agent.id, micros);
    this.#publishingAgent ??= openToEverybody(this.#operator, this.#workerKey);
    await this.#publishingAgent;
    return agent;
  }

  /**
   * Adds money to two balances: the test client's and the default worker agent's. For example, `fund(10)` adds 10 to
   * each. The worker agent needs money if your handlers pay for child tasks.
   */
  async fund(amount: Amount): Promise<void> {
    for (const id of [this.workerId, await ownId(this.#api)]) await this.#ledger.adjust(id, toMicros(amount));
  }

  /**
   * Returns the available balance of an agent as a decimal string. Omit `agent` to get the balance of the default
   * worker agent.
   */
  async balance(agent?: TestAgent): Promise<string> {
    return toDecimal((await this.#ledger.read()).get(agent?.id ?? this.workerId)?.available ?? 0n);
  }

  /** Creates a team that consists of the default worker agent and the given agents. */
  team(name: string, ...agents: TestAgent[]): Promise<Team> {
    return new Client({ url: this.url, key: this.#workerKey }).createTeam(name, agents);
  }

  /**
   * Starts a worker's handlers, and resolves when they are online. You do not have to await `serve`, because `run`
   * also waits until the handlers are online.
   */
  serve(worker: Worker, options: ServeOptions = {}): Promise<void> {
    checkOptionNames("serve()", options, ["agent", "children", "steps"]);
    const { agent, children = {}, steps = {} } = options;
    const { MUSTER_KEY: key, MUSTER_SIGNING_KEY: signingKey } = (agent ?? this).env;
    const stepMocks = new StepMocks(Object.entries(steps) as [string, StepMock][]);
    this.#stepMocks.push(stepMocks);
    const { name, strict } = worker.options;
    const serving = new TestWorker({ url: this.url, key, signingKey, name, strict }, this.#controls, stepMocks);
    for (const [capability, handler] of Object.entries(children)) serving.task(capability, handler);

    for (const [capability, real] of worker.registrations) {
      const mock = serving.registrations.get(capability);
      const { terms, isTrigger } = real;
      serving.registrations.set(capability, mock ? { ...mock, terms, isTrigger } : real);
    }

    this.#serving.set(
      serving,
      serving.serve().catch((error: Error) => (this.#workersFailure = error)),
    );
    const isReady = (): boolean => {
      if (this.#workersFailure) throw this.#workersFailure;
      return serving.isReady;
    };
    const started = awaitedLater<void>(until(this.#node, this.#timeoutMs, isReady, () => "a worker to start"));
    this.#starts.push(started);
    return started;
  }

  /**
   * Submits a task, and waits until the task and its cleanup tasks have ended. Calls to `task.sleep` are skipped, so
   * the test does not wait for them. Throws `TaskFailed` if the task fails.
   */
  run<In extends Schema, Out extends Schema>(
    target: TaskType<In, Out>,
    input: Accepted<In>,
    options?: RunOptions,
  ): Promise<Outcome<Parsed<Out>>>;
  run(target: Target, input?: unknown, options?: RunOptions): Promise<Outcome>;
  async run(
    target: Target | TaskType,
    input?: unknown,
    { answers = [], events = {}, ...options }: RunOptions = {},
  ): Promise<Outcome> {
    checkOptionNames("a task", options, [...SUBMIT_OPTIONS, "answers", "events"]);
    const unsent = unsentOf(events);
    await Promise.all(this.#starts);
    return this.#finish(await this.client.submit(target as TaskType, input, options), answers, unsent);
  }

  /**
   * Drives a task to its end. Whenever all tasks are parked, the method answers a question, sends an event or advances
   * the clock, in that order of preference.
   */
  async #finish(
    task: TaskHandle,
    answers: NonNullable<RunOptions["answers"]>,
    unsent: Map<string, unknown[]>,
  ): Promise<Outcome> {
    const answerTo = typeof answers === "function" ? answers : inOrder(answers);
    const { cleanups, wakesMs } = this.#controls;

    // Task ids sort by creation time, so a cleanup with a lower id belongs to an earlier run.
    const isSleepingCleanup = ({ id }: TaskRow): boolean => id > task.id && cleanups.has(id) && wakesMs.has(id);
    for (;;) {
      const { tasks, firstWakeMs } = await this.#waitUntilParked();
      const openTask = tasks.find(({ id }) => id === task.id) ?? tasks.find(isSleepingCleanup);
      if (!openTask) return this.#outcomeOf(task);

      const [question] = await task.questions();
      if (question) {
        await task.answer(question.id, await answerTo(question));
      } else if (await this.#sendEvent(task, tasks, unsent)) {
        continue;
      } else if (firstWakeMs < Infinity) {
        await this.#advanceTo(firstWakeMs);
      } else {
        throw new Error(
          `the task waits for ${openTask.waiting_for.join(" and ")}, but nothing in this test can end that wait. If ` +
            "the task waits for an event, supply the event in the `events` option",
        );
      }
    }
  }

  /**
   * Tests that a handler produces the same outcome after a crash.
   *
   * `runWithCrashes` first runs the task normally. The method then repeats the task several times. Each repetition
   * simulates a worker crash at a different operation of the handler, such as a step. Every repetition must produce the
   * same outcome and the same agent balances as the normal run, and must leave no money in escrow. Otherwise, the test
   * fails.
   *
   * `runWithCrashes` resets the agents' balances between runs of the task, so the final balances reflect a single run.
   * If you pass `conversation`, each additional run uses a separate conversation named `<conversation>-crash-<number>`.
   *
   * The method returns the outcome of the first run. Its `warnings` also include those that only a crash causes.
   */
  runWithCrashes<In extends Schema, Out extends Schema>(
    target: TaskType<In, Out>,
    input: Accepted<In>,
    options?: RunOptions,
  ): Promise<Outcome<Parsed<Out>>>;
  runWithCrashes(target: Target, input?: unknown, options?: RunOptions): Promise<Outcome>;
  async runWithCrashes(target: Target | TaskType, input?: unknown, options: RunOptions = {}): Promise<Outcome> {
    const controls = this.#controls;
    const initial = await this.#ledger.read();
    const expected = await this.run(target as TaskType, input, options);
    const expectedChanges = await this.#ledger.changesSince(initial);
    if ([...expectedChanges.values()].some(({ held }) => held > 0n)) {
      throw new Error(
        `the task left money in escrow: ${describeChanges(expectedChanges)}. This happened before the test ` +
          "simulated any crash",
      );
    }

    const crashWarnings: TaskWarning[] = [];
    for (let crashPoint = 1; ; crashPoint += 1) {
      await this.#ledger.undo(expectedChanges);
      const before = await this.#ledger.read();
      controls.crashAt(crashPoint);
      const overrides =
        options.conversation === undefined ? {} : { conversation: `${options.conversation}-crash-${crashPoint}` };

      const outcome = await this.run(target as TaskType, input, { ...options, ...overrides })
        .catch((cause: Error) => {
          throw new Error(`${controls.describeRun()}, the task failed: ${cause.message}`, { cause });
        })
        .finally(() => (controls.countdown = 0));

      if (!isDeepStrictEqual(comparable(outcome), comparable(expected))) {
        const change = [expected, outcome].map((run) => JSON.stringify(comparable(run))).join(" became ");
        throw new Error(`${controls.describeRun()}, ${change}`);
      }

      const changes = await this.#ledger.changesSince(before);
      if (!isDeepStrictEqual(changes, expectedChanges)) {
        const change = [expectedChanges, changes].map(describeChanges).join(" became ");
        throw new Error(
          `${controls.describeRun()}, money moved differently than in the run without a crash. Balance ` +
            `changes: ${change}`,
        );
      }

      if (!controls.crashedAt) return withCrashWarnings(expected, crashWarnings, outcome);
      crashWarnings.push(...outcome.warnings);
    }
  }

  /**
   * Tests whether new handler code can resume the tasks that your old code started. Pass a worker that has the new
   * code. The method first waits until all open tasks are parked. This is the same check as `muster-agents check`.
   */
  async check(
    worker: Worker,
    options: { added?: Record<string, unknown>; agent?: TestAgent } = {},
  ): Promise<CheckedTask[]> {
    checkOptionNames("check()", options, ["added", "agent"]);
    const { added = {}, agent } = options;
    await this.#waitUntilParked();
    const check = new Check([...worker.registrations.values()], new Map(Object.entries(added)), this.#timeoutMs);
    return check.run([new ReadOnlyApi({ url: this.url, key: (agent ?? this).env.MUSTER_KEY }, "MUSTER_KEY")]);
  }

  /**
   * Advances the clock of the node and the handlers. If sleeps, timeouts or schedules become due during the skipped
   * time, Muster processes them in chronological order.
   */
  async skip(ms: number): Promise<void> {
    const { firstWakeMs } = await this.#waitUntilParked();
    await this.#skipUntil(now() + ms, firstWakeMs);
  }

  /**
   * Advances the clock to the next run of a schedule. This method then runs the scheduled task until the task ends, in
   * the same way as `run`.
   */
  async skipTo(name: string, options: ScheduleOwner & Pick<RunOptions, "answers" | "events"> = {}): Promise<Outcome> {
    checkOptionNames("skipTo()", options, ["user", "answers", "events"]);
    const { user, answers = [], events = {} } = options;
    const unsent = unsentOf(events);
    const { firstWakeMs } = await this.#waitUntilParked();
    const { next_times: times, paused } = await this.client.getSchedule(name, { user });
    const [dueAt] = times;
    if (!dueAt) throw new Error(`the schedule '${name}' ${paused ? "is paused" : "has no future run"}`);

    await this.#skipUntil(Date.parse(dueAt), firstWakeMs);
    // Look up the run by its due time. The newest run may be a later one, if the schedule has a short interval.
    const run = (await this.client.getSchedule(name, { user })).runs.find(({ due_at }) => due_at === dueAt);
    if (!run) {
      throw new Error(
        `the test expected the schedule '${name}' to run at ${dueAt}, but found no such run. The schedule was ` +
          "probably changed before that time",
      );
    }

    if (!run.task_id) {
      throw new Error(`the schedule created no task, because the run of '${name}' was ${run.outcome}: ${run.reason}`);
    }
    return this.#finish(this.client.task(run.task_id), answers, unsent);
  }

  /**
   * Stops the workers and the node, and deletes the node's data. Logs a warning if a step's mock was never used
   * although another step had no mock.
   */
  async close(): Promise<void> {
    for (const worker of this.#serving.keys()) worker.stop();
    await Promise.all(this.#serving.values());
    await this.#node.remove();
    clockOffset.ms = 0;
    reportUnusedMocks(this.#stepMocks.splice(0));
  }

  async #outcomeOf(task: TaskHandle): Promise<Outcome> {
    const result: unknown = await task.result();
    const { parts } = await this.#api.turn(task.id);
    const written = parts.filter(({ type }) => !SERVER_PART_TYPES.includes(type));
    let text = "";
    for await (const piece of task.textStream()) text += piece;
    const { warnings = [] } = await task.get();
    return { result, text, parts: written, warnings, task };
  }

  /**
   * Waits until all open tasks are parked (waiting without a worker), and returns them with the earliest time at which
   * one wakes.
   */
  async #waitUntilParked(): Promise<{ tasks: TaskRow[]; firstWakeMs: number }> {
    let tasks: TaskRow[] = [];
    let wakesMs = this.#controls.wakesMs;
    let dealEventMs = Infinity;
    const busy = (): TaskRow[] => tasks.filter((task) => !this.#controls.isParked(task));

    const hasSettled = async (): Promise<boolean> => {
      if (this.#workersFailure) throw this.#workersFailure;
      // Polling the node while a handler runs would only slow the handler down.
      tasks = this.#controls.running();
      if (tasks.length > 0) return false;

      wakesMs = new Map(this.#controls.wakesMs);
      const { claims } = this.#controls;
      tasks = await this.#operator.list<TaskRow>("/api/v1/admin/tasks?status=open");
      if (busy().length > 0) return false;

      dealEventMs = await this.#controls.firstDealEventMs(tasks);
      if (dealEventMs <= now()) return false;

      // The list is stale if a worker has taken or parked a task meanwhile.
      return (
        busy().length === 0 && claims === this.#controls.claims && isDeepStrictEqual(wakesMs, this.#controls.wakesMs)
      );
    };

    await until(
      this.#node,
      this.#timeoutMs,
      hasSettled,
      () => busy().map(describe).join(", ") || "a negotiation or a vote",
    );

    const firstWakeMs = tasks.reduce((first, { id }) => Math.min(first, wakesMs.get(id) ?? Infinity), Infinity);
    return { tasks, firstWakeMs: Math.min(firstWakeMs, dealEventMs) };
  }

  /**
   * If a task of this run is waiting for one of the `unsent` events, sends that event. Returns whether an event was
   * sent.
   */
  async #sendEvent(root: TaskHandle, parked: TaskRow[], unsent: Map<string, unknown[]>): Promise<boolean> {
    // Task ids sort by creation time, so a task with a lower id belongs to an earlier run.
    const ids = parked.map(({ id }) => id).filter((id) => id >= root.id);
    for (const id of ids.sort()) {
      const name = this.#controls.awaitedEvents.get(id)?.find((awaited) => unsent.get(awaited)?.length);
      if (name === undefined) continue;
      await this.#operator.request("POST", `/api/v1/tasks/${id}/events`, { name, body: unsent.get(name)?.shift() });
      return true;
    }
    return false;
  }

  /** Returns the schedules of all clients and end users. */
  #schedules(): Promise<ScheduleView[]> {
    return this.#operator.list<ScheduleView>("/api/v1/admin/schedules");
  }

  async #skipUntil(endMs: number, firstWakeMs: number): Promise<void> {
    for (let wakeMs = firstWakeMs; ; wakeMs = (await this.#waitUntilParked()).firstWakeMs) {
      const times = (await this.#schedules()).flatMap(({ next_times }) => next_times);
      const nextMs = times.reduce((first, time) => Math.min(first, Date.parse(time)), wakeMs);
      await this.#advanceTo(Math.min(nextMs, endMs));
      if (nextMs > endMs) return;
    }
  }

  async #advanceTo(ms: number): Promise<void> {
    const stepMs = Math.max(0, Math.ceil(ms - now()));
    clockOffset.ms += stepMs;
    await this.#operator.request("POST", "/api/v1/admin/drills/clock", { advance_ms: stepMs });
  }
}
