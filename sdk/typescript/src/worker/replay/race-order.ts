// Orders the operations in the branches of `task.race` by their stored times, so that the winner does not depend on
// when a worker replays the race. It does no I/O.
//
// A race runs several functions (branches) concurrently, and the first to finish wins. A worker that resumes a task
// late may find that the waits of several branches have ended. Suppose that a worker resumes this race at second 100:
//
//   paid:     receive("paid"), stored at second 3;  step("ship")
//   tooLate:  sleep, which ends at second 15;       step("cancel")
//
// Each operation in a race is a `RaceParticipant`, and each branch has its own virtual clock. An operation is held back
// while an operation in another branch (a competitor) could still end earlier. Here `receive` continues first, and sets
// the clock of its branch to second 3. That clock runs while "ship" runs, and the sleep ends only if the clock reaches
// second 15. docs/protocol/replay-contract.md gives the guarantees.
//
// In this file, a wait is an operation that runs none of the handler's code, such as a sleep, a question or a call of a
// child task.

import { isFinished, type RecordKind, type Records, type StepRecord } from "./records.js";

/**
 * After a wait ends, the branch's clock stands still for this long. The branch's code needs a moment to reach its next
 * operation, and that moment should not decide a close race.
 */
const PAUSE_MS = 100;
/**
 * Two branches tie if they begin to wait at the same time, and the outcomes of both waits are already stored. The clock
 * of the branch that wins the tie stands still for this long instead of `PAUSE_MS`, which gives that branch time to
 * finish.
 */
const HEAD_START_MS = 2_000;
/**
 * A branch needs some time to reach its first wait. If it needs no longer than this, the wait counts as having begun
 * when the branch began.
 */
const START_MS = 1_000;

/** A point on a race's timeline. */
export interface RacePosition {
  time: number;
  /** The first tie-breaker: the time at which the server stored the outcome of the branch's last wait. */
  storedAt: number;
  /** The second tie-breaker: the number of the event that ended that wait. */
  eventNumber: number;
}

const isBefore = (a: RacePosition, b: RacePosition): boolean =>
  (a.time - b.time || a.storedAt - b.storedAt || a.eventNumber - b.eventNumber) < 0;

/** A branch's virtual clock. It lags behind the real time if the worker resumed the task late. */
interface BranchClock {
  position: RacePosition;
  /** The real time at which the clock starts to run. */
  runsFrom: number;
  /**
   * True if no record shows how far the branch got in earlier attempts. The branch's virtual time is then unknown, so
   * the clock is set to the real time once `runsFrom` is reached.
   */
  jumps?: boolean;
  hasWaited?: boolean;
  /** Whether no step or race has begun since the last wait. */
  followsWait?: boolean | undefined;
  /** The virtual time to which a wait or a record last set the clock. */
  origin: number;
  /** The real time since which the branch's code has been running. */
  since: number;
  /** If the branch's last wait was a timer, the real time at which the timer was set. Otherwise 0. */
  timerSetAt: number;
  /**
   * The end time of a wait that was started outside the race and that the branch probably awaited. For example, a
   * handler can start a sleep before the race, and await its promise in a branch. This field is used only if `jumps` is
   * set.
   */
  outsideEnd?: number;
}

/** The delay between two tries of a step. The step's virtual clock keeps running during the delay. */
interface Backoff {
  /** The end of the delay on the step's virtual clock. */
  at: number;
  /** The end of the delay in real time. */
  until: number;
  /** The real time at which the step began. */
  since: number;
}

function startClock(position: RacePosition, runsFrom: number, timerSetAt = 0): BranchClock {
  return { position, runsFrom, origin: position.time, since: runsFrom, timerSetAt };
}

const clockAt = (time: number, runsFrom: number): BranchClock =>
  startClock({ time, storedAt: time, eventNumber: 0 }, runsFrom);

function readClock({ position, runsFrom, jumps }: BranchClock, now: number): RacePosition {
  if (now < runsFrom) return position;
  const time = jumps ? now : position.time + now - runsFrom;
  return { ...position, time };
}

// A race, one of its branches, or an operation inside a branch.
export class RaceParticipant {
  readonly children = new Set<RaceParticipant>();
  /**
   * The virtual time at which the operation began. A wait cannot end before this time, even if its event was stored
   * earlier.
   */
  readonly began: number;
  /**
   * The operation's position on the race's timeline, once it is known. It is normally where the operation ends. For a
   * step that has yet to run, it is where the step's function starts.
   */
  end: RacePosition | undefined;
  /** Whether the operation is being held back for its competitors. */
  isHeld = false;
  /** Set while the operation waits. The function returns whether the wait may have ended. */
  mayHaveEnded: (() => unknown) | undefined;
  /** The real time at which the server was last asked for the outcome of the wait. */
  checkedAt = 0;
  isBeingChecked = false;
  backoff: Backoff | undefined;
  #isWait: boolean;
  #isTimer = false;
  #isRestored = false;
  /**
   * Whether the operation's function has ended. The clock keeps running while the operation's record is being saved.
   */
  #isCommitting = false;

  constructor(
    readonly parent: RaceParticipant | undefined,
    readonly kind: RecordKind,
    readonly key: string,
    public clock: BranchClock,
    now: number,
  ) {
    this.#isWait = kind !== "step" && kind !== "branch" && kind !== "race";
    // Steps and nested races run their code at the current real time. A timer inside one of them must therefore count
    // from now, and not from the end of the branch's previous wait.
    if (!this.#isWait || parent?.kind === "step") this.clock = { ...clock, followsWait: false };
    const reached = readClock(clock, now).time;
    this.began = reached - clock.position.time > START_MS ? reached : clock.position.time;
    parent?.children.add(this);
  }

  /**
   * Returns the position on the race's timeline at which this wait ends. `storedAt` is the time at which the server
   * stored the wait's outcome.
   */
  positionOf(storedAt: number, eventNumber = 0): RacePosition {
    return { time: Math.max(storedAt, this.began), storedAt, eventNumber };
  }

  /** Returns the current position, for the start of a step or the end of a branch. */
  position(now: number): RacePosition {
    const { jumps, runsFrom, outsideEnd = now } = this.clock;
    if (this.end) return this.end;
    if (!jumps) return readClock(this.clock, now);

    const time = now < runsFrom ? outsideEnd : now;
    return readClock(clockAt(time, now), now);
  }

  /**
   * Starts holding the operation back for its competitors. If the operation is a timer, `timerSetAt` is the real time
   * at which the timer was set.
   */
  hold(end: RacePosition, timerSetAt?: number): void {
    this.end = end;
    this.isHeld = true;
    this.#isTimer = timerSetAt !== undefined;
    this.backoff = undefined;

    // Remember when the timer was set. Skip this for a timer that directly follows another wait, because the two count
    // as one long wait.
    if (this.#isWait && !(this.#isTimer && this.clock.followsWait)) {
      this.clock = { ...this.clock, timerSetAt: timerSetAt ?? 0 };
    }
  }

  /**
   * Returns the time from which a new timer counts. If the timer directly follows a wait, that time is the end of the
   * wait, even if the worker resumed the task much later.
   */
  timerStart(now: number): number {
    const reached = readClock(this.clock, now).time;
    return this.clock.followsWait && now - reached > PAUSE_MS ? reached : now;
  }

  /** Yields the competitors: the innermost open operations of the other branches, in every enclosing race. */
  *competitors(): Generator<RaceParticipant> {
    const { parent } = this;
    if (!parent) return;
    if (parent.kind === "race") {
      for (const branch of parent.children) {
        if (branch !== this) yield* branch.#innermost();
      }
    }
    yield* parent.competitors();
  }

  /**
   * Returns how many milliseconds `held` must wait for this operation. `held` is an operation in another branch that is
   * ready to continue, but this operation might have ended before it. `Infinity` means that `held` must wait until this
   * operation's state changes.
   *
   * `isReplaying` is true if this operation contains recorded operations that have not been replayed yet.
   */
  delayMs(held: RaceParticipant, now: number, isReplaying: boolean): number {
    const { end } = held;
    if (!end) return 0;
    // This operation's end is known, so the earlier of the two operations goes first.
    if (this.end && !(this.#isCommitting && this.kind === "step")) return isBefore(this.end, end) ? Infinity : 0;

    const backoffMs = this.#backoffHoldsUntil(held) - now;
    if (backoffMs > 0) return backoffMs;

    // If this operation is a wait, it holds `held` back only if it might have ended first. That is ruled out if it has
    // certainly not ended yet, or if it began after `held` ended.
    if (this.mayHaveEnded && !this.isBeingChecked && !this.mayHaveEnded()) return 0;
    if (this.#isWait || this.mayHaveEnded) return this.began <= end.time ? Infinity : 0;

    // This operation is running code. If its clock lags, `held` may have to wait until that clock has passed `end`.
    const { position, runsFrom, jumps, since } = this.clock;
    if (!isBefore(readClock(this.clock, now), end) || !(isReplaying || this.#lagCounts(held, since))) return 0;
    return Math.max(0, runsFrom + (jumps ? 0 : end.time - position.time) + 1 - now);
  }

  /**
   * Whether this operation is held back by a step in another branch, and that step is waiting for its retry delay.
   * Nothing can happen until the delay ends, so the task may be parked (released from the worker while it waits).
   */
  get awaitsBackoff(): boolean {
    // Only a sleep, an event wait or a call allows parking here. Parking during a branch's own code would make a replay
    // repeat that code. Parking with an expired question would fail the task.
    if (!this.isHeld || !["sleep", "event", "call"].includes(this.kind)) return false;
    return [...this.competitors()].some((competitor) => competitor.#backoffHoldsUntil(this) > 0);
  }

  /** Whether this is a restored branch without operations, which may be awaiting a wait outside the race. */
  get isSilentBranch(): boolean {
    return this.kind === "branch" && Boolean(this.clock.jumps) && this.children.size === 0;
  }

  /**
   * Notes that a wait outside the race has ended. If this branch has no open operations and continues right afterwards,
   * it was probably awaiting that wait, so its clock takes the wait's end time.
   */
  recordOutsideWaitEnd(storedAt: number, now: number): void {
    const { clock } = this;
    if (this.isSilentBranch) {
      this.clock = { ...clock, outsideEnd: Math.max(storedAt, clock.position.time), runsFrom: now + START_MS };
    }
  }

  /** Marks the operation as ending, and returns its virtual end time, which is stored in its record. */
  finish(now: number): number {
    this.#isCommitting = !this.#isWait && (this.kind === "step" || !(this.clock.followsWait || this.clock.jumps));
    this.end = this.position(now);
    return this.end.time;
  }

  /** Restarts the clock from the operation's end position. */
  resume(now: number, hasWaited: boolean): void {
    const { end, clock } = this;
    this.end = undefined;
    if (!end) return;

    const restarted = (pauseMs: number): BranchClock => startClock(end, now + pauseMs, clock.timerSetAt);
    const pauseMs = this.kind === "step" ? 0 : PAUSE_MS;

    if (!hasWaited && (clock.jumps || this.#isRestored)) {
      this.clock = { ...restarted(pauseMs), followsWait: clock.followsWait };
    } else if (this.#isCommitting) {
      this.clock = { ...clock, position: readClock(clock, now), runsFrom: Math.max(now, clock.runsFrom) };
    } else if (!hasWaited) {
      this.clock = { ...clock, position: end, runsFrom: Math.max(now + pauseMs, clock.runsFrom) };
    } else if (!this.#isWait) {
      // The step has waited for a retry delay. Restart its clock without a pause. Otherwise the clock of a step that
      // polls would fall further behind with every try.
      this.clock = restarted(0);
    } else if (clock.hasWaited && end.storedAt <= clock.position.time) {
      // The outcome was already stored, so keep the clock running. Otherwise the clock of a branch that works through a
      // backlog of events would never advance.
      this.clock = { ...clock, followsWait: true };
    } else {
      const isTied =
        end.storedAt < end.time && [...this.competitors()].some((competitor) => competitor.end?.time === end.time);
      this.clock = { ...restarted(isTied ? HEAD_START_MS : PAUSE_MS), hasWaited: true, followsWait: true };
    }
  }

  /** Passes the clock on to the enclosing operation, unless this operation was aborted. */
  leave(now: number): void {
    const { parent } = this;
    parent?.children.delete(this);
    if (!parent || !this.end || this.isHeld) return;
    if (parent.kind === "race") parent.end = this.end;
    this.resume(now, this.#isWait);
    if (this.kind === "step") this.clock = { ...this.clock, followsWait: false };
    if (parent.kind === "race" || this.clock.position.time >= parent.clock.position.time) parent.clock = this.clock;
  }

  /** Restores the end of an operation that an earlier attempt has finished. Such an operation wins every tie. */
  restore({ state, ended_ms, attempt }: StepRecord): void {
    this.end = { time: state?.at ?? ended_ms ?? this.began, storedAt: 0, eventNumber: 0 };
    this.clock = startClock(this.end, 0);
    this.#isRestored = true;
    // `attempt` is 0 if this task is a retry and the record was copied from the original task. A timer that follows a
    // wait normally counts from the end of that wait. For a copied wait, that end may be long past. Clearing `#isWait`
    // makes the timer count from now.
    this.#isWait &&= Boolean(attempt);
  }

  /**
   * Whether `held`, an operation in another branch, must wait for this branch to catch up. This branch is behind when
   * its virtual clock shows an earlier time than the real clock. That happens if the worker resumed the task late.
   * `since` is the real time at which this branch's code began to run.
   */
  #lagCounts(held: RaceParticipant, since: number): boolean {
    // A timer does not wait for a branch that was already more than `START_MS` behind when the timer was set. For
    // example, this branch may be late in handling an event from second 3, while the competitor started its sleep at
    // second 5.
    if (this.clock.origin + START_MS < held.clock.timerSetAt) return false;
    return held.#isTimer || (held.end !== undefined && held.end.time < since);
  }

  /**
   * While this step waits for its retry delay, an operation in another branch (`held`) may have to wait too. Returns
   * the real time at which `held` may continue, or 0 if it need not wait.
   */
  #backoffHoldsUntil(held: RaceParticipant): number {
    if (!this.backoff || !held.end) return 0;
    const { at, until, since } = this.backoff;
    return at < held.end.time && this.#lagCounts(held, since) ? until + held.end.time - at : 0;
  }

  *#innermost(): Generator<RaceParticipant> {
    if (this.end || this.children.size === 0) yield this;
    else for (const participant of this.children) yield* participant.#innermost();
  }
}

/**
 * Returns the earliest start time among the recorded operations inside `key`. It ignores operations that a replay
 * starts afresh.
 */
function firstStart(records: Records, key: string, now: number): number {
  return records.inside(key).reduce((first, record) => {
    const { kind, status, started_ms = first } = record;
    if (status === "waiting" || status === "completed" || status === "caught") return Math.min(first, started_ms);
    return kind === "branch" || kind === "race" || kind === "step" ? firstStart(records, record.key, first) : first;
  }, now);
}

/**
 * Registers a starting operation with the race that encloses it, and returns the operation's `RaceParticipant`. Returns
 * `undefined` if the operation is not in a race. Waiting for the results of `task.map` is treated like a call.
 */
export function joinRace(
  parent: RaceParticipant | undefined,
  kind: RecordKind,
  key: string,
  records: Records,
  now: number,
): RaceParticipant | undefined {
  if (!parent && kind !== "race") return undefined;
  if (!parent) return new RaceParticipant(undefined, kind, key, clockAt(firstStart(records, key, now), now), now);

  const record = records.get(key);
  const hasNoInnerRecords = records.inside(key).length === 0;
  let { clock } = parent;
  // The race began in an earlier attempt, but no record shows how far this branch got.
  if (kind === "branch" && hasNoInnerRecords && records.get(parent.key)) {
    clock = { ...startClock(clock.position, now + START_MS), jumps: true };
  } else if (kind === "step" && hasNoInnerRecords && record && record.status !== "waiting") {
    // An earlier attempt was interrupted during this step. Set the clock to the real time, so that the time since the
    // interruption counts as running time of the step. A shutdown must not decide the race, so it leaves the step's
    // starting time in the record.
    const startMs = record.status === "running" ? record.state?.at : undefined;
    clock = clockAt(startMs ?? now, now);
  }

  const participant = new RaceParticipant(parent, kind, key, clock, now);
  if (record && ((kind === "call" && record.status === "failed") || isFinished(record))) participant.restore(record);
  return participant;
}
