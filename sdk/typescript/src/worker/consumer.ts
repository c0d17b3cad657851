// Takes the tasks of one capability on one connection, and runs an attempt for each.

import { setTimeout as sleep } from "node:timers/promises";
import type { Api } from "../client/api.js";
import { MusterError } from "../client/errors.js";
import type { WorkerPart } from "../client/parts.js";
import type { Accepted, Parsed, Schema } from "../client/schema.js";
import { checkOutput, decodeInput, type TaskType } from "../client/task-type.js";
import { type Fields, isFields, type Json, type TaskView } from "../client/values.js";
import { type Action, Attempt, type Claim, sendByRest, type Transport } from "./attempt.js";
import { Channel, type Listener } from "./channel.js";
import { checkedJson } from "./encoding.js";
import { Notifier } from "./notifier.js";
import { addresseeOf, type News } from "./outcomes.js";
import type { Signer } from "./signing.js";
import { supervise } from "./supervisor.js";
import { outputOf, taskOf, type WorkerTask } from "./task.js";
import type { Watchdog } from "./watchdog.js";

/** A message over the server's limit would close the socket for all tasks, where REST refuses only that one. */
const FRAME_BYTES_MAX = 256 * 1024;
/** A message may itself be what closes the socket, such as JSON that is nested too deep. REST then says why. */
const DISCONNECTS_MAX = 2;
/** Well within the shortest `quiet_ms` that a task may have. */
const RENEW_MS = 3_000;
const UPGRADE_POLL_MS = 2_000;

/** A function that does a task. What it returns completes the task, and what it yields is written. */
export type Handler<Input = Json> = (task: WorkerTask<Input>) => unknown;

/** What a typed handler may return. */
type Returning<Output> =
  Output | PromiseLike<Output> | Generator<string | WorkerPart, Output> | AsyncGenerator<string | WorkerPart, Output>;

/** A handler with schemas. It gets the input as its schema has parsed it, while `task.input` stays as it was sent. */
export type TypedHandler<In extends Schema, Out extends Schema> = (
  task: WorkerTask<unknown>,
  input: Parsed<In>,
) => Returning<Accepted<Out>>;

/** How a worker runs one handler. */
export interface HandlerOptions {
  /** How many tasks it runs at once: 10 by default. */
  slots?: number;
  /** A task takes this version with its first step, and from then on goes only to workers that have or continue it. */
  version?: number;
  /** Other versions whose tasks this handler can continue. */
  continues?: number[];
  /** For each attempt. One that takes longer fails with `TimedOut`, and uses a try. */
  timeoutMs?: number;
}

export interface Registration extends HandlerOptions {
  capability: string;
  slots: number;
  handler: Handler;
  inputSchema?: object | undefined;
  terms?: { price?: string; handoffs: boolean } | undefined;
  /** Whether it handles messages, offers or votes. Its `capability` is then a name such as `on:vote`. */
  isTrigger?: boolean | undefined;
}

/** Writes what a handler yields, and gives what it returns as JSON. */
async function finish(result: unknown, task: WorkerTask): Promise<unknown> {
  const write = (item: unknown): Promise<void> =>
    isFields(item) ? task.part(item as WorkerPart) : task.write(item as string);
  return checkedJson("the handler's result", await outputOf(result, task.signal, write));
}

/** Makes a handler of the task alone from one that also takes its input. */
export function withType(handler: (task: WorkerTask, input: unknown) => unknown, type: TaskType): Handler {
  return async (task) => {
    const output = await finish(await handler(task, await decodeInput(type, task.input)), task);
    await checkOutput(type, output);
    return output;
  };
}

export class Consumer implements Transport, Listener {
  readonly channel: Channel;
  readonly #registration: Registration;
  readonly #watchdog: Watchdog;
  readonly #attempts = new Set<Attempt>();
  /** The newest attempt at each task. */
  readonly #byTask = new Map<string | undefined, Attempt>();
  readonly #changed = new Notifier();
  #slots: number;
  #hasRecords = false;

  constructor(
    readonly api: Api,
    agent: string,
    registration: Registration,
    watchdog: Watchdog,
    readonly signer: Signer,
  ) {
    this.channel = new Channel(api, agent, this);
    this.#registration = registration;
    this.#watchdog = watchdog;
    this.#slots = registration.slots;
  }

  get heldTasks(): TaskView[] {
    return [...this.#attempts].map(({ task }) => task);
  }

  get needsSlot(): boolean {
    return this.#attempts.size >= this.#slots;
  }

  async run(): Promise<void> {
    const renewing = setInterval(() => {
      for (const attempt of this.#attempts) attempt.reportProgress();
      const silent = [...this.#attempts].filter(
        ({ sentAt }) => this.channel.isReady && sentAt + RENEW_MS < performance.now(),
      );
      void Promise.allSettled(silent.map((attempt) => attempt.send("renew")));
    }, RENEW_MS);
    try {
      await this.channel.run();
    } finally {
      clearInterval(renewing);
      for (const attempt of this.#attempts) attempt.interrupt({ isLost: true });
    }
  }

  /** Takes no more tasks, and resolves when it holds none. */
  async drain(): Promise<void> {
    this.#slots = 0;
    if (this.#attempts.size === 0 && !this.channel.isReady) return;
    await this.channel.push("work.ready", JSON.stringify({ slots: 0 }));
    // An assignment may have been on its way.
    await sleep(200);
    await this.#changed.until(() => this.#attempts.size === 0);
    await this.channel.push("work.ready", JSON.stringify({ slots: 0, holding: [] }));
  }

  releaseAll(): void {
    for (const attempt of this.#attempts) attempt.interrupt();
  }

  async send(action: Action, payload: Fields): Promise<unknown> {
    const encoded = JSON.stringify(payload);
    const fits = Buffer.byteLength(encoded) <= FRAME_BYTES_MAX;
    return (
      (fits && (await this.channel.push(`task.${action}`, encoded, DISCONNECTS_MAX))) ||
      sendByRest(this.api, action, payload)
    );
  }

  protected attemptAt(task: string): Attempt | undefined {
    return this.#byTask.get(task);
  }

  reportFailure({ claim }: Attempt, error: unknown): void {
    console.error(`task ${claim.task_id} failed in attempt ${claim.attempt}:`, error);
  }

  async onJoin(): Promise<void> {
    await this.#awaitUpgrade();
    const held = [...this.#attempts];
    const { capability, version, continues } = this.#registration;
    const ready = {
      slots: this.#slots,
      capabilities: [capability],
      records: { version, continues },
      holding: held.map(({ claim }) => claim),
    };
    const { lost } = (await this.channel.pushOnce("work.ready", JSON.stringify(ready))) as { lost: string[] };
    for (const attempt of held) {
      attempt.outcomes.noteMessages();
      attempt.outcomes.noteEvents();
      attempt.outcomes.refreshSoon();
      if (lost.includes(attempt.task.id)) attempt.interrupt({ isLost: true });
    }
  }

  onEvent(event: string, payload: News & Partial<Claim>): void {
    this.#byTask.get(addresseeOf(event, payload))?.onEvent(event, payload);
    const revokes = event === "task.revoked" || event === "task.assigned";
    const earlier = revokes ? this.#byTask.get(payload.task_id ?? payload.task?.id) : undefined;
    if (earlier && Number(earlier.claim.attempt) <= Number(payload.attempt)) {
      earlier.interrupt({ isLost: true });
      this.#attempts.delete(earlier);
    }
    if (event === "task.assigned") void this.#runAttempt(new Attempt(this, payload as Claim));
  }

  /** An older node would drop the records without a word, so the worker asks before it takes any task. */
  async #awaitUpgrade(): Promise<void> {
    for (let asked = 0; !this.#hasRecords; asked += 1) {
      if (asked === 1) console.warn("Waiting until all nodes of Muster are upgraded: this library needs step records.");
      if (asked > 0) await sleep(UPGRADE_POLL_MS);
      try {
        this.#hasRecords = (await this.channel.pushOnce("work.ready", '{"slots":0,"records":{}}')).records === true;
      } catch (error) {
        if (!(error instanceof MusterError && error.code === "upgrade_pending")) throw error;
      }
    }
  }

  async #runAttempt(attempt: Attempt): Promise<void> {
    this.#attempts.add(attempt);
    this.#byTask.set(attempt.task.id, attempt);
    const unwatch = this.#watchdog.watch(attempt.claim);
    if (this.#slots === 0) attempt.interrupt();
    try {
      // Claims that came in the same read are watched first, since the handler may block.
      await Promise.resolve();
      await supervise(attempt, () => callHandler(this.#registration, taskOf(attempt)), this.#registration.timeoutMs);
    } catch (error) {
      console.error(`task ${attempt.task.id} could not be ended:`, error);
    }
    unwatch();
    if (this.#byTask.get(attempt.task.id) === attempt) this.#byTask.delete(attempt.task.id);
    this.#attempts.delete(attempt);
    this.#changed.notify();
  }
}

export async function callHandler({ handler }: Registration, task: WorkerTask): Promise<unknown> {
  return finish(await handler(task), task);
}
