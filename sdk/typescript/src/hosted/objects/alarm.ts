// The alarm of a Durable Object. Its time is stored in the object's database, so that it commits together with other
// writes. A timer on the Muster server wakes the instance at that time.
//
// The timer and the database cannot change atomically, so a crash can leave them with different times. The changes are
// ordered so that the timer is never the later of the two. To move the alarm earlier, the timer is updated before the
// database commit. To move it later, the timer is updated after the commit. A timer that fires too early is harmless,
// because the host then corrects it.

import { setTimeout as sleep } from "node:timers/promises";
import { ALARM_ID as ID, METADATA_TABLE } from "../foreign-data.js";
import type { Frame, TimerEntry } from "../frames.js";
import { watchTimer } from "../slow-timer.js";
import { KeyValues } from "../sql/key-values.js";
import type { ObjectRun } from "./object-run.js";

/** A handler that throws is retried six times. */
const TIMER = { what: "schedule", id: ID, call: ID, attempts: 7, pause_ms: 2_000, pause_max_ms: 64_000 };
const STORE_RETRY_MS = 500;

export class Alarm {
  readonly #run: ObjectRun;
  readonly #metadata: KeyValues;
  /** The time of the server's timer, or NaN if it is unknown. */
  #timerAt: number | undefined;
  /** True while the handler is running and has neither set nor deleted the alarm. */
  #isRunning = false;
  /**
   * True if the timer has fired but the alarm handler has not started yet. The timer must not be set during this time,
   * because that would reset its retry count.
   */
  #isStarting = false;
  #isUpdatePending = false;

  constructor(run: ObjectRun) {
    this.#run = run;
    this.#metadata = new KeyValues(() => run.database, METADATA_TABLE);
  }

  load(timer: TimerEntry | undefined): void {
    this.#timerAt = timer?.at;
    this.updateSoon();
  }

  get(): number | undefined {
    return this.#isRunning ? undefined : this.#metadata.get(ID);
  }

  set(at: number): void {
    this.#metadata.put(ID, at);
    this.#isRunning = false;

    // Written as a negation, so that it is also true if `#timerAt` is NaN (unknown).
    const mayBeEarlier = !(at >= (this.#timerAt ?? Infinity));
    if (mayBeEarlier) this.#setTimer(at, true);
    this.updateSoon();
  }

  delete(): void {
    this.#metadata.delete(ID);
    this.#isRunning = false;
    this.updateSoon();
  }

  async fire({ entry, attempt, last, again }: Frame<"timer">): Promise<void> {
    // Muster deletes the timer when this event ends.
    if (this.#timerAt === entry.at) this.#timerAt = undefined;
    const isDue = () => this.#metadata.get(ID) === entry.at;
    const stopWatching = watchTimer(this.#run, ID);
    try {
      if (!isDue()) return;
      this.#isStarting = true;
      await this.#run.actor.deliver((object) => {
        this.#isStarting = false;
        if (!isDue()) return undefined;
        if (!object.alarm) throw new TypeError("The class has set an alarm, but has no alarm() method.");
        this.#isRunning = true;
        return object.alarm({
          retryCount: attempt - 1,
          isRetry: attempt > 1 || again === true,
          scheduledTime: entry.at,
        });
      });

      if (this.#isRunning) this.delete();
    } catch (error) {
      this.#run.log(error);
      if (last && isDue()) this.delete();
      else this.#timerAt ??= entry.at;
      throw error;
    } finally {
      stopWatching();
      this.#isStarting = false;
      this.#isRunning = false;
      this.#update();
    }
  }

  updateSoon(): void {
    if (this.#isUpdatePending) return;
    this.#isUpdatePending = true;
    setImmediate(() => {
      this.#isUpdatePending = false;
      this.#update();
    });
  }

  #update(): void {
    if (this.#run.hasEnded || this.#isStarting || this.#isRunning) return;
    const { database } = this.#run;
    if (database.isInTransaction) return database.afterTransaction(() => this.updateSoon());
    const at = this.get();
    // The argument `false` makes the timer request wait until the pending database writes have been sent.
    if (at !== this.#timerAt) this.#setTimer(at, false);
  }

  #setTimer(at: number | undefined, sendsBeforeCommit: boolean): void {
    this.#timerAt = at;
    this.#run
      .ask(at === undefined ? { what: "cancel", id: ID } : { ...TIMER, at }, sendsBeforeCommit)
      .catch(async () => {
        this.#timerAt = NaN;
        await this.#run.track(sleep(STORE_RETRY_MS));
        this.updateSoon();
      });
  }
}
