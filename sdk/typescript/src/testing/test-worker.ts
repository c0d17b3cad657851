// The test kit's worker. It can replace steps with mocks, and simulate crashes. As soon as a task waits, this worker
// gives the task back to the server (parks it). After the wait, the handler therefore has to run again from the start,
// which tests that it can resume. A short sleep does not park the task.
//
// The worker notes in `TestControls` what each task is waiting for. The test server uses those notes to decide how to
// make the task continue.

import type { Api } from "../client/http/api.js";
import type { Fields, TaskHold } from "../client/values.js";
import { now } from "../worker/attempt/clock.js";
import { Consumer } from "../worker/runtime/consumer.js";
import { DEAL_PREFIX } from "../worker/operations/events.js";
import type { AgentEvent } from "../worker/attempt/outcomes.js";
import type { StepRecord } from "../worker/replay/records.js";
import { workerName, type WorkerSettings, type WorkerOptions } from "../worker/runtime/settings.js";
import type { Action, Claim } from "../worker/attempt/transport.js";
import { Worker } from "../worker/worker.js";
import { nextDealEventMs } from "./deals.js";
import type { StepMocks } from "./step-mocks.js";

/** A task in the operator's list. */
export interface TaskRow {
  id: string;
  capability: string;
  status: string;
  waiting: boolean;
  waiting_for: string[];
  hold?: TaskHold | null;
}

/** The fields of a worker's request that determine when its task continues. */
interface Timing {
  task_id?: string;
  questions?: { id: string }[];
  expires_ms?: number;
  unanswered?: string[];
  events?: Record<string, number>;
  sleep_ms?: number;
  retry_in_ms?: number;
}

/** The state that a test shares with its workers. */
export class TestControls {
  /**
   * Counts down to the simulated crash. Only requests that carry step records or the task's result are counted. 0 means
   * that no crash is planned.
   */
  countdown = 0;
  crashedAt = "";
  /** How many tasks the workers have taken. */
  claims = 0;
  /** The wake-up time of each task that is parked for a sleep or a retry, by task id. */
  readonly wakesMs = new Map<string | undefined, number>();
  /** The names of the events that each parked task waits for, by task id. */
  readonly awaitedEvents = new Map<string | undefined, string[]>();
  /** For each task, the API client of the worker that ran it last. */
  readonly apis = new Map<string | undefined, Api>();
  /** The ids of the cleanups that the workers have taken. */
  readonly cleanups = new Set<string>();
  /** The time at which each question expires, by task id and question id. */
  readonly #timeoutsMs = new Map<string, number>();
  /** @internal */
  readonly consumers: Consumer[] = [];

  /** The tasks whose handlers are running. */
  running(): TaskRow[] {
    const tasks = this.consumers.flatMap((consumer) => consumer.claimedTasks);
    return tasks.map(({ id, capability }) => ({
      id,
      capability,
      status: "in_progress",
      waiting: false,
      waiting_for: [],
    }));
  }

  /** Returns when the server will next wake one of these tasks because of a negotiation or a vote. */
  async firstDealEventMs(tasks: TaskRow[]): Promise<number> {
    const times = tasks.flatMap(({ id }) => {
      const names = this.awaitedEvents.get(id)?.filter((name) => name.startsWith(DEAL_PREFIX)) ?? [];
      return names.map((name) => nextDealEventMs(this.apis.get(id) as Api, name.slice(DEAL_PREFIX.length)));
    });
    return Math.min(...(await Promise.all(times)));
  }

  crashAt(crashPoint: number): void {
    this.countdown = crashPoint;
    this.crashedAt = "";
  }

  describeRun(): string {
    return this.crashedAt ? `after a crash at ${this.crashedAt}` : "in another run without a crash";
  }

  /**
   * Reads a request that a worker sends about a task. From it, the method notes when the task's timer ends and which
   * events the task waits for.
   */
  recordWaits({
    task_id,
    questions = [],
    expires_ms,
    unanswered = [],
    events = {},
    sleep_ms,
    retry_in_ms,
  }: Timing): void {
    this.awaitedEvents.set(task_id, Object.keys(events));
    for (const { id } of questions) this.#timeoutsMs.set(`${task_id} ${id}`, now() + (expires_ms ?? Infinity));
    const timeouts = unanswered.map((id) => this.#timeoutsMs.get(`${task_id} ${id}`) ?? Infinity);
    const first = Math.min(now() + (sleep_ms ?? retry_in_ms ?? Infinity), ...timeouts);
    if (first < Infinity) this.wakesMs.set(task_id, first);
  }

  /** Whether a task can continue only after an answer or an event, or once time has passed. */
  isParked({ id, status, waiting, waiting_for, hold }: TaskRow): boolean {
    if (hold) return false;

    // `waiting` is true if the task is queued for a worker. `waiting_for` lists the other things that it waits for.
    const wakeMs = this.wakesMs.get(id);
    if (this.awaitedEvents.get(id)?.length && !waiting_for.includes("event")) return false;
    return status === "pending" && !waiting && (wakeMs === undefined ? waiting_for.length > 0 : wakeMs > now());
  }
}

export class TestWorker extends Worker {
  readonly #consumers: Consumer[] = [];

  constructor(
    options: WorkerOptions,
    readonly controls: TestControls,
    readonly stepMocks: StepMocks,
  ) {
    super(options);
  }

  /**
   * Ignores the environment variables. Otherwise variables that are meant for a deployment could make a test open a
   * port, or wait for running tasks at shutdown.
   * @internal
   */
  protected override settings(): WorkerSettings {
    return { name: workerName(this.options), drainMs: 0, probe: undefined };
  }

  /** Whether all of this worker's handlers are connected and can receive tasks. */
  get isReady(): boolean {
    return this.#consumers.length > 0 && this.#consumers.every(({ channel }) => channel.isReady);
  }

  /** @internal */
  protected override consumer(...args: ConstructorParameters<typeof Consumer>): Consumer {
    const consumer = new TestConsumer(this.controls, this.stepMocks, ...args);
    this.#consumers.push(consumer);
    return consumer;
  }
}

class TestConsumer extends Consumer {
  constructor(
    readonly controls: TestControls,
    readonly stepMocks: StepMocks,
    ...args: ConstructorParameters<typeof Consumer>
  ) {
    super(...args);
    controls.consumers.push(this);
  }

  // Pretend that the worker is full, so that a waiting task is parked immediately.
  override get needsSlot(): boolean {
    return true;
  }

  override send(action: Action, payload: Fields): Promise<unknown> {
    const { controls } = this;
    const records = (payload.records ?? []) as StepRecord[];
    if (controls.countdown > 0 && (records.length > 0 || action === "complete")) {
      controls.countdown -= 1;
      if (controls.countdown === 0) return this.#crash(payload, records);
    }
    controls.recordWaits(payload);
    return super.send(action, payload);
  }

  override onEvent(event: string, payload: AgentEvent & Partial<Claim>): void {
    if (event === "task.assigned") {
      this.controls.claims += 1;
      // Only a cleanup task has an `outcome`, which describes how the original task ended.
      if (payload.task?.outcome) this.controls.cleanups.add(payload.task.id);
      this.controls.apis.set(payload.task?.id, this.api);
      this.controls.wakesMs.delete(payload.task?.id);
    }
    super.onEvent(event, payload);
  }

  /**
   * Simulates a crash by dropping a request and interrupting the handler. After a real crash, the server would keep the
   * task assigned to the dead worker until a timeout. The task is released here, so that the test does not have to wait
   * for that.
   */
  #crash({ task_id, attempt: attemptNumber }: Fields, records: StepRecord[]): Promise<unknown> {
    const attempt = this.attemptAt(task_id as string);
    const record = records.findLast(({ kind }) => kind !== "handler");
    const location = record ? `the ${record.kind} '${record.name}'` : "the end";
    this.controls.crashedAt = `${location} of '${attempt?.task.capability}'`;
    attempt?.interrupt("lost", { isLost: true });
    return super.send("release", { task_id, attempt: attemptNumber, delay_ms: 0 });
  }
}
