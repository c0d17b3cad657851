// Takes the tasks of one capability on one connection, and runs an attempt for each.

import { setTimeout as sleep } from "node:timers/promises";
import type { Api } from "../client/api.js";
import { type Fields, isFields, type Json, type Part } from "../client/values.js";
import { type Action, Attempt, type Claim, type News, sendByRest, type Transport } from "./attempt.js";
import { Channel, type Listener } from "./channel.js";
import { checkedJson } from "./errors.js";
import { Notifier } from "./notifier.js";
import { supervise } from "./supervisor.js";
import { outputOf, taskOf, type WorkerTask } from "./task.js";
import type { Watchdog } from "./watchdog.js";

/** A message over the server's limit would close the socket for all tasks, where REST refuses only that one. */
const FRAME_BYTES_MAX = 256 * 1024;
/** Well within the shortest `quiet_ms` that a task may have. */
const RENEW_MS = 3_000;

/** What it returns completes the task, and what it yields is written. */
export type Handler<Input = Json> = (task: WorkerTask<Input>) => unknown;

export interface Registration {
  capability: string;
  slots: number;
  handler: Handler;
}

export class Consumer implements Transport, Listener {
  readonly channel: Channel;
  readonly #registration: Registration;
  readonly #watchdog: Watchdog;
  readonly #attempts = new Set<Attempt>();
  readonly #changed = new Notifier();
  #slots: number;

  constructor(
    readonly api: Api,
    agent: string,
    registration: Registration,
    watchdog: Watchdog,
  ) {
    this.channel = new Channel(api, agent, this);
    this.#registration = registration;
    this.#watchdog = watchdog;
    this.#slots = registration.slots;
  }

  get needsSlot(): boolean {
    return this.#attempts.size >= this.#slots;
  }

  async run(): Promise<void> {
    const renewing = setInterval(() => {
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

  send(action: Action, payload: Fields): Promise<unknown> {
    const encoded = JSON.stringify(payload);
    return Buffer.byteLength(encoded) <= FRAME_BYTES_MAX
      ? this.channel.push(`task.${action}`, encoded)
      : sendByRest(this.api, action, payload);
  }

  reportFailure({ claim }: Attempt, error: unknown): void {
    console.error(`task ${claim.task_id} failed in attempt ${claim.attempt}:`, error);
  }

  async onJoin(): Promise<void> {
    const held = [...this.#attempts];
    const ready = {
      slots: this.#slots,
      capabilities: [this.#registration.capability],
      holding: held.map(({ claim }) => claim),
    };
    const { lost } = (await this.channel.pushOnce("work.ready", JSON.stringify(ready))) as { lost: string[] };
    for (const attempt of held) {
      attempt.announce("messages");
      if (lost.includes(attempt.task.id)) attempt.interrupt({ isLost: true });
    }
  }

  onEvent(event: string, payload: News & Partial<Claim>): void {
    const revokes = event === "task.revoked" || event === "task.assigned";
    for (const attempt of this.#attempts) {
      attempt.onEvent(event, payload);
      if (
        revokes &&
        attempt.task.id === (payload.task_id ?? payload.task?.id) &&
        Number(attempt.claim.attempt) <= Number(payload.attempt)
      ) {
        attempt.interrupt({ isLost: true });
        this.#attempts.delete(attempt);
      }
    }
    if (event === "task.assigned") void this.#runAttempt(new Attempt(this, payload as Claim));
  }

  async #runAttempt(attempt: Attempt): Promise<void> {
    this.#attempts.add(attempt);
    const unwatch = this.#watchdog.watch(attempt.claim);
    if (this.#slots === 0) attempt.interrupt();
    try {
      // Claims that came in the same read are watched first, since the handler may block.
      await Promise.resolve();
      await supervise(attempt, () => this.#callHandler(taskOf(attempt)));
    } catch (error) {
      console.error(`task ${attempt.task.id} could not be ended:`, error);
    }
    unwatch();
    this.#attempts.delete(attempt);
    this.#changed.notify();
  }

  async #callHandler(task: WorkerTask): Promise<unknown> {
    const write = (item: unknown): Promise<void> =>
      isFields(item) ? task.part(item as Part) : task.write(item as string);
    return checkedJson(
      "the handler's result",
      await outputOf(await this.#registration.handler(task), task.signal, write),
    );
  }
}
