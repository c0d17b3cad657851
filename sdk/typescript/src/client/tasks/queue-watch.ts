// Tells a caller who waits for a task why the task does not start. If no connected worker may claim a queued task, the
// server says so in a warning whose code starts with `no_worker`.

import { type Api, pathOf } from "../http/api.js";
import type { TaskView } from "../values.js";

/** The delays before the first checks of a task. All later checks use `CHECK_MS`. */
const FIRST_CHECKS_MS = [3_000, 12_000];
const CHECK_MS = 60_000;
/** A client makes at most one check in this time, however many tasks it waits for. */
const CLIENT_INTERVAL_MS = 1_000;

const lastCheckTimes = new WeakMap<Api, number>();

export class QueueWatch {
  readonly #api: Api;
  readonly #taskId: string;
  readonly #loggedLines = new Set<string>();

  constructor(api: Api, taskId: string) {
    this.#api = api;
    this.#taskId = taskId;
  }

  /** Checks the task from time to time, until the task has started or the returned function is called. */
  start(): () => void {
    const delays = [...FIRST_CHECKS_MS];
    let timer: ReturnType<typeof setTimeout> | undefined;
    let isStopped = false;

    const checkAndRepeat = async (): Promise<void> => {
      const mayBeQueued = await this.#check();
      if (mayBeQueued && !isStopped) scheduleCheck();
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

  /** Logs why the task is queued. Returns false if further checks are pointless. */
  async #check(): Promise<boolean> {
    const api = this.#api;
    // End users are shown no warnings.
    if (api.key.isToken) return false;
    if (performance.now() < (lastCheckTimes.get(api) ?? -Infinity) + CLIENT_INTERVAL_MS) return true;
    lastCheckTimes.set(api, performance.now());

    // The caller's own request reports any problem with the connection.
    const task = await api.requestOnce<TaskView>("GET", pathOf("tasks", this.#taskId)).catch(() => undefined);
    for (const { code, message, remedy } of task?.warnings ?? []) {
      const line = `task ${this.#taskId}: ${message} ${remedy} [${code}]`;
      if (!code.startsWith("no_worker") || this.#loggedLines.has(line)) continue;
      this.#loggedLines.add(line);
      console.warn(line);
    }
    return !task || task.status === "pending";
  }
}
