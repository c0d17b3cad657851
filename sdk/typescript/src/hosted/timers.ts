// The timers behind a hosted agent's schedules and queue. Muster stores and fires them, and this local copy lets the
// agent's code read them synchronously.

import { checkOptionNames } from "../client/option-names.js";
import { warnOnce } from "../client/warn-once.js";
import { requireMethod } from "./callable.js";
import { findDuplicateTimers, repeats, type TimerOfStart, warnAboutDuplicateTimer } from "./duplicate-timers.js";
import { stringify } from "./encoding.js";
import type { Frame, TimerEntry } from "./frames.js";
import type { Instance } from "./instance.js";
import type { ServerRequest } from "./server-requests.js";
import { RETRY_OPTION_NAMES, withDefaults } from "./retry.js";
import { payloadOf, type ScheduleOptions, toQueueItem, toSchedule } from "./schedule.js";
import { watchTimer } from "./slow-timer.js";
import { findLostCollection } from "./stored-state.js";

const runKey = ({ id, at }: TimerEntry) => `${at} ${id}`;

function warnAboutLostCollection(method: string, payload: unknown): void {
  const lost = findLostCollection(payload);
  if (!lost) return;
  warnOnce(`the payload for ${method}() is stored as JSON, so the ${lost} becomes {}. Use an array or a plain object`);
}

export class Timers {
  readonly #instance: Instance;
  readonly #entries = new Map<string, TimerEntry>();
  /**
   * The timers that fired and finished while a change to the timers was waiting for Muster's response. A timer that is
   * due immediately may finish before `add` gets its response. `add` checks this set, so that it does not put a
   * finished timer in the local copy.
   */
  readonly #finishedRuns = new Set<string>();
  /** The schedules that `onStart` has asked for. The field is undefined once that hook has returned. */
  #ofStart: TimerOfStart[] | undefined = [];
  #isChanging = false;
  #lastChange: Promise<unknown> | undefined;

  constructor(instance: Instance) {
    this.#instance = instance;
  }

  async load(): Promise<void> {
    let skip = 0;
    let more = true;
    while (more) {
      const page = (await this.#instance.ask({ what: "schedules", skip })) as { list: TimerEntry[]; more: boolean };
      for (const entry of page.list) this.#entries.set(entry.id, entry);
      skip += page.list.length;
      more = page.more;
    }
  }

  /**
   * Cancels the repeating schedules that `onStart` has replaced, and reports the one-time schedules that it has
   * duplicated. Call this method when that hook has returned, because one start may set several similar schedules.
   */
  async finishStart(): Promise<void> {
    const ofStart = this.#ofStart ?? [];
    this.#ofStart = undefined;

    await this.settled();
    if (ofStart.length === 0) return;
    for (const duplicate of findDuplicateTimers(ofStart, this.list("schedule"))) {
      if (repeats(duplicate)) await this.cancel(duplicate.id);
      else warnAboutDuplicateTimer(this.#instance.hosted.className, duplicate);
    }
  }

  /** Returns the timers in the order in which they will run. */
  list(kind: "schedule" | "queue"): TimerEntry[] {
    return [...this.#entries.values()]
      .filter(({ queue = false }) => queue === (kind === "queue"))
      .sort((a, b) => a.at - b.at);
  }

  /** Resolves when the local copy reflects all changes so far, including those that were not awaited. */
  async settled(): Promise<void> {
    await this.#lastChange;
  }

  async add(
    timing: Partial<TimerEntry>,
    call: string,
    payload: unknown,
    options: ScheduleOptions = {},
  ): Promise<TimerEntry> {
    const { id, idempotent, retry } = options;
    checkOptionNames("a schedule", options, ["id", "idempotent", "retry"]);
    checkOptionNames("a schedule's `retry`", retry, RETRY_OPTION_NAMES);
    requireMethod(this.#instance.agent, call);

    const ofStart = timing.queue ? undefined : this.#ofStart;
    const isExplicit = id !== undefined || (repeats(timing) ? idempotent === false : idempotent !== undefined);
    const { maxAttempts, baseDelayMs, maxDelayMs } = withDefaults({ ...this.#instance.hosted.options.retry, ...retry });
    const request = {
      what: "schedule",
      ...timing,
      call,
      payload,
      id,
      idempotent,
      kept: repeats(timing) && (isExplicit || !ofStart),
      attempts: maxAttempts,
      pause_ms: baseDelayMs,
      pause_max_ms: maxDelayMs,
    };

    const change = this.#change<TimerEntry>(request, (entry) => {
      if (!this.#finishedRuns.has(runKey(entry))) this.#entries.set(entry.id, entry);
      ofStart?.push({ entry, isExplicit });
    });

    warnAboutLostCollection(call, payload);
    return change;
  }

  cancel(id: string): Promise<boolean> {
    this.#entries.delete(id);
    return this.#change({ what: "cancel", id: String(id) }, () => this.#entries.delete(id));
  }

  async dequeueWhere(predicate: (entry: TimerEntry) => boolean): Promise<number> {
    await this.settled();
    const cancelled = await Promise.all(
      this.list("queue").flatMap((entry) => (predicate(entry) ? [this.cancel(entry.id)] : [])),
    );
    return cancelled.filter(Boolean).length;
  }

  /**
   * Sends a request that changes the timers, after all earlier requests have finished. The local copy therefore applies
   * changes in the same order as the server. Sending one at a time also keeps the host within its limit on open
   * requests.
   */
  #change<T>(request: ServerRequest, apply: (response: T) => void): Promise<T> {
    // The request may have to wait for earlier ones. Copy it now, because the agent's code may modify the payload in
    // the meantime.
    const copy = JSON.parse(stringify("The timer", request)) as ServerRequest;
    const run = async () => {
      if (!this.#instance.isAlive) throw new Error("The agent has stopped");
      this.#isChanging = true;
      try {
        const response = (await this.#instance.ask(copy)) as T;
        apply(response);
        return response;
      } finally {
        this.#isChanging = false;
        this.#finishedRuns.clear();
      }
    };

    const change = this.#lastChange ? this.#lastChange.then(run) : run();
    const last = Promise.allSettled([change]).then(() => {
      if (this.#lastChange === last) this.#lastChange = undefined;
    });
    this.#lastChange = last;
    return change;
  }

  async run(event: Frame<"timer">): Promise<void> {
    const { entry } = event;
    const { agent, hosted } = this.#instance;
    const stopWatching = watchTimer(this.#instance, entry.call, hosted.options.hungScheduleTimeoutSeconds);
    try {
      await requireMethod(agent, entry.call).call(
        agent,
        payloadOf(entry),
        entry.queue ? toQueueItem(entry) : toSchedule(entry),
      );
      this.#finish(event);
    } catch (error) {
      if (event.last) {
        this.#finish(event);
        await this.#instance.report(error);
      }
      throw error;
    } finally {
      stopWatching();
    }
  }

  /**
   * Updates the local copy after a timer has fired. A repeating timer gets its next due time, and a one-time timer is
   * removed. Nothing changes if the agent's method has cancelled or replaced the timer meanwhile.
   */
  #finish({ entry, next_at: nextAt }: Frame<"timer">): void {
    const current = this.#entries.get(entry.id);
    if (nextAt !== undefined) {
      if (current && current.cron === entry.cron && current.every_s === entry.every_s) current.at = nextAt;
      return;
    }
    if (this.#isChanging) this.#finishedRuns.add(runKey(entry));
    if (current?.at === entry.at) this.#entries.delete(entry.id);
  }
}
