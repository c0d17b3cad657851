// Tells a caller who waits for a task why the task does not run. The task may be held. Or no connected worker may claim
// it, which the server says in a warning whose code starts with `no_worker`.

import { type Api, pathOf } from "../http/api.js";
import type { TaskHold, TaskView } from "../values.js";

/** The delays before the first checks of a task. All later checks use `CHECK_MS`. */
const FIRST_CHECKS_MS = [3_000, 12_000];
const CHECK_MS = 60_000;
/** A client makes at most one check in this time, however many tasks it waits for. */
const CLIENT_INTERVAL_MS = 1_000;

const lastCheckTimes = new WeakMap<Api, number>();

export function describeHold({ reason, step, message = "" }: TaskHold): string {
  if (reason !== "replay_diverged") return `The task is held. ${message}`.trim();
  const place = step === undefined ? "" : ` at '${step}'`;
  return `The task is held${place}, because its code has changed or is not deterministic: ${message}`;
}

export class QueueWatch {
  readonly #api: Api;
  readonly #taskId: string;
  readonly #loggedLines = new Set<string>();

  constructor(api: Api, taskId: string) {
    this.#api = api;
    this.#taskId = taskId;
  }

  /** Checks the task from time to time, until the returned function is called. */
  start(): () => void {
    const delays = [...FIRST_CHECKS_MS];
    let timer: ReturnType<typeof setTimeout> | undefined;
    let isStopped = false;

    const checkAndRepeat = async (): Promise<void> => {
      await this.#check();
      if (!isStopped) scheduleCheck();
    };
    const scheduleCheck = (): void => {
      timer = setTimeout(() => void checkAndRepeat(), delays.shift() ?? CHECK_MS);
      // A browser's timer is a number, which has no `unref`.
      timer.unref?.();
    };

    scheduleCheck();
    return () => {
      isStopped = true;
      clearTimeout(timer);
    };
  }

  async #check(): Promise<void> {
    const api = this.#api;
    // End users are shown no warnings, and no reason for a hold.
    if (api.key.isToken) return;
    if (performance.now() < (lastCheckTimes.get(api) ?? -Infinity) + CLIENT_INTERVAL_MS) return;
    lastCheckTimes.set(api, performance.now());

    // The caller's own request reports any problem with the connection.
    const task = await api.requestOnce<TaskView>("GET", pathOf("tasks", this.#taskId)).catch(() => undefined);
    if (task?.hold) this.#log(describeHold(task.hold), "held");
    for (const { code, message, remedy } of task?.warnings ?? []) {
      if (code.startsWith("no_worker")) this.#log(`${message} ${remedy}`, code);
    }
  }

  #log(text: string, code: string): void {
    const line = `task ${this.#taskId}: ${text} [${code}]`;
    if (!this.#loggedLines.has(line)) console.warn(line);
    this.#loggedLines.add(line);
  }
}
