// Puts the operations of a race's branches into the order of their stored times. It does no I/O.
//
// A worker that comes late may find several waits over. Take this race, whose worker returns at second 100:
//
//   paid:     receive("paid"), stored at second 3;  step("ship")
//   tooLate:  sleep, which ends at second 15;       step("cancel")
//
// Each operation in a race is a *contender*, and those in the other branches are its *rivals*. A contender is held back while a
// rival may still end earlier. So `receive` goes on first, and sets the *clock* of its branch to second 3. That clock runs while
// "ship" does, and the sleep ends only if it reaches second 15. docs/replay-contract.md has the rules.

import { isFinished, type Kind, type Records, type StepRecord } from "./records.js";

/** A clock stands still for this long after a wait, so that the code up to the next operation does not decide a close race. */
const PAUSE_MS = 100;
/** The pause for a branch whose wait tied with a rival's, because both were over before they began. */
const HEAD_START_MS = 2_000;
/** How long a branch may take to reach its first wait, and still count as having waited from the start. */
const START_MS = 1_000;

/** Where something happens in the order of a race. */
export interface Position {
  time: number;
  /** These break ties: the stored time of the branch's last wait, and the number of its event. */
  stored: number;
  number: number;
}

const isBefore = (a: Position, b: Position): boolean =>
  (a.time - b.time || a.stored - b.stored || a.number - b.number) < 0;

/** The time that a branch has reached. It is behind the real time if the worker came late. */
interface Clock {
  position: Position;
  /** The real time at which it starts to run. */
  runsFrom: number;
  /** Whether it jumps to the real time then, because no record shows what the branch did before. */
  jumps?: boolean;
  hasWaited?: boolean;
  /** Whether no step or race has begun since the last wait. */
  followsWait?: boolean | undefined;
  /** The time to which a wait or a record last set it, and the real time since which the branch's code has run. */
  origin: number;
  since: number;
  /** When the timer was set that was the branch's last wait, or 0. */
  timerSetAt: number;
  /** While it `jumps`: the end of a wait outside the race, which the branch may have been awaiting. */
  outsideEnd?: number;
}

/** The pause between two tries of a step. It takes real time, during which the step's clock runs. */
interface Backoff {
  /** Its end on the step's clock, and in real time. */
  at: number;
  until: number;
  /** The real time at which the step began. */
  since: number;
}

function startClock(position: Position, runsFrom: number, timerSetAt = 0): Clock {
  return { position, runsFrom, origin: position.time, since: runsFrom, timerSetAt };
}

const clockAt = (time: number, runsFrom: number): Clock => startClock({ time, stored: time, number: 0 }, runsFrom);

function read({ position, runsFrom, jumps }: Clock, now: number): Position {
  return now < runsFrom ? position : { ...position, time: jumps ? now : position.time + now - runsFrom };
}

export class Contender {
  readonly inner = new Set<Contender>();
  /** A wait cannot end before this time, even if its event was stored earlier. */
  readonly began: number;
  /** Where it ends or its function starts, once that is known, and whether it still waits for its rivals. */
  end: Position | undefined;
  isHeld = false;
  /** Set while it waits. It tells whether the wait may be over. */
  hasNews: (() => unknown) | undefined;
  /** The real time at which the server was last asked about its wait, and whether that request is in flight. */
  checkedAt = 0;
  isBeingChecked = false;
  backoff: Backoff | undefined;
  #isWait: boolean;
  #isTimer = false;
  #isRestored = false;
  /** Whether its function has ended, and its clock runs on while its record is stored. */
  #isCommitting = false;

  constructor(
    readonly parent: Contender | undefined,
    readonly kind: Kind,
    readonly key: string,
    public clock: Clock,
    now: number,
  ) {
    this.#isWait = kind !== "step" && kind !== "branch" && kind !== "race";
    // What a step or an inner race does begins only now, and so do the timeouts for it.
    if (!this.#isWait || parent?.kind === "step") this.clock = { ...clock, followsWait: false };
    const reached = read(clock, now).time;
    this.began = reached - clock.position.time > START_MS ? reached : clock.position.time;
    parent?.inner.add(this);
  }

  /** For the end of its wait. */
  positionOf(stored: number, number = 0): Position {
    return { time: Math.max(stored, this.began), stored, number };
  }

  /** For the start of a step or the end of a branch. */
  position(now: number): Position {
    const { jumps, runsFrom, outsideEnd = now } = this.clock;
    return this.end ?? read(jumps ? clockAt(now < runsFrom ? outsideEnd : now, now) : this.clock, now);
  }

  /** Begins to wait for its rivals. A timer gives the real time at which it was set. */
  hold(end: Position, timerSetAt?: number): void {
    [this.end, this.isHeld, this.#isTimer, this.backoff] = [end, true, timerSetAt !== undefined, undefined];
    // A timer that counts from the clock only prolongs the wait before it.
    if (this.#isWait && !(this.#isTimer && this.clock.followsWait))
      this.clock = { ...this.clock, timerSetAt: timerSetAt ?? 0 };
  }

  /** A timer that directly follows a wait counts from the end of that wait, however late the worker is. */
  timerStart(now: number): number {
    const reached = read(this.clock, now).time;
    return this.clock.followsWait && now - reached > PAUSE_MS ? reached : now;
  }

  /** The innermost open operations of the other branches, in every race around it. */
  *rivals(): Generator<Contender> {
    const { parent } = this;
    if (!parent) return;
    if (parent.kind === "race") for (const branch of parent.inner) if (branch !== this) yield* branch.#innermost();
    yield* parent.rivals();
  }

  /**
   * How long it holds back a rival. Infinity means until it changes.
   * `isReplaying` says that it may yet reach operations which ended long ago.
   */
  delayMs(held: Contender, now: number, isReplaying: boolean): number {
    const { end } = held;
    if (!end) return 0;
    if (this.end && !(this.#isCommitting && this.kind === "step")) return isBefore(this.end, end) ? Infinity : 0;
    const backoffMs = this.#backoffHoldsUntil(held) - now;
    if (backoffMs > 0) return backoffMs;
    if (this.hasNews && !this.isBeingChecked && !this.hasNews()) return 0;
    if (this.#isWait || this.hasNews) return this.began <= end.time ? Infinity : 0;
    const { position, runsFrom, jumps, since } = this.clock;
    if (!isBefore(read(this.clock, now), end) || !(isReplaying || this.#lagCounts(held, since))) return 0;
    return Math.max(0, runsFrom + (jumps ? 0 : end.time - position.time) + 1 - now);
  }

  /** Whether it is held back at least until a rival's backoff ends, so that its task may be parked. */
  get awaitsBackoff(): boolean {
    // Parking would repeat a branch's own code, and would fail the task if a question has expired.
    if (!this.isHeld || !["sleep", "event", "call"].includes(this.kind)) return false;
    return [...this.rivals()].some((rival) => rival.#backoffHoldsUntil(this) > 0);
  }

  /** A branch without operations that goes on right after a wait outside the race is taken to have awaited it. */
  noteOutsideEnd(stored: number, now: number): void {
    const { clock } = this;
    if (this.kind === "branch" && clock.jumps && this.inner.size === 0)
      this.clock = { ...clock, outsideEnd: Math.max(stored, clock.position.time), runsFrom: now + START_MS };
  }

  /** Notes that it ends, and returns the time on its clock for its record. */
  finish(now: number): number {
    this.#isCommitting = !this.#isWait && (this.kind === "step" || !(this.clock.followsWait || this.clock.jumps));
    this.end = this.position(now);
    return this.end.time;
  }

  /** Lets its clock run on from its end. */
  resume(now: number, hasWaited: boolean): void {
    const { end, clock } = this;
    this.end = undefined;
    if (!end) return;
    const restarted = (pauseMs: number): Clock => startClock(end, now + pauseMs, clock.timerSetAt);
    const pauseMs = this.kind === "step" ? 0 : PAUSE_MS;
    if (!hasWaited && (clock.jumps || this.#isRestored)) {
      this.clock = { ...restarted(pauseMs), followsWait: clock.followsWait };
    } else if (this.#isCommitting) {
      this.clock = { ...clock, position: read(clock, now), runsFrom: Math.max(now, clock.runsFrom) };
    } else if (!hasWaited) {
      this.clock = { ...clock, position: end, runsFrom: Math.max(now + pauseMs, clock.runsFrom) };
    } else if (!this.#isWait) {
      // A pause after each backoff would slow the clock of a step that polls.
      this.clock = restarted(0);
    } else if (clock.hasWaited && end.stored <= clock.position.time) {
      // Without this, a branch that works through a backlog of events would stop its clock.
      this.clock = { ...clock, followsWait: true };
    } else {
      const isTied = end.stored < end.time && [...this.rivals()].some((rival) => rival.end?.time === end.time);
      this.clock = { ...restarted(isTied ? HEAD_START_MS : PAUSE_MS), hasWaited: true, followsWait: true };
    }
  }

  /** Hands its clock to the operation around it, unless it was cut short. */
  leave(now: number): void {
    const { parent } = this;
    parent?.inner.delete(this);
    if (!parent || !this.end || this.isHeld) return;
    if (parent.kind === "race") parent.end = this.end;
    this.resume(now, this.#isWait);
    if (this.kind === "step") this.clock = { ...this.clock, followsWait: false };
    if (parent.kind === "race" || this.clock.position.time >= parent.clock.position.time) parent.clock = this.clock;
  }

  /** Takes the end of an operation that an earlier attempt has finished. It precedes all that ties with it. */
  restore({ state, ended_ms, attempt }: StepRecord): void {
    this.end = { time: state?.at ?? ended_ms ?? this.began, stored: 0, number: 0 };
    this.clock = startClock(this.end, 0);
    this.#isRestored = true;
    // A retry may repeat the timer after an inherited wait, and that timer starts anew.
    this.#isWait &&= Boolean(attempt);
  }

  /** Whether its code, which has run since that real time, may use up its lag before a rival goes on. */
  #lagCounts(held: Contender, since: number): boolean {
    // A lag that is older than a timer has taken nothing from the time which that timer allows.
    if (this.clock.origin + START_MS < held.clock.timerSetAt) return false;
    return held.#isTimer || (held.end !== undefined && held.end.time < since);
  }

  /** The real time until which its backoff holds a rival back, or 0. */
  #backoffHoldsUntil(held: Contender): number {
    if (!this.backoff || !held.end) return 0;
    const { at, until, since } = this.backoff;
    return at < held.end.time && this.#lagCounts(held, since) ? until + held.end.time - at : 0;
  }

  *#innermost(): Generator<Contender> {
    if (this.end || this.inner.size === 0) yield this;
    else for (const contender of this.inner) yield* contender.#innermost();
  }
}

/** When the first of the operations inside a record began that a replay does not start anew. */
function firstStart(records: Records, key: string, now: number): number {
  return records.inside(key).reduce((first, record) => {
    const { kind, status, started_ms = first } = record;
    if (status === "waiting" || status === "completed" || status === "caught") return Math.min(first, started_ms);
    return kind === "branch" || kind === "race" || kind === "step" ? firstStart(records, record.key, first) : first;
  }, now);
}

/** The contender for an operation that begins. There is none outside races. A map's pull counts as a call. */
export function join(
  parent: Contender | undefined,
  kind: Kind,
  key: string,
  records: Records,
  now: number,
): Contender | undefined {
  if (!parent && kind !== "race") return undefined;
  if (!parent) return new Contender(undefined, kind, key, clockAt(firstStart(records, key, now), now), now);
  const [record, isEmpty] = [records.get(key), records.inside(key).length === 0];
  let { clock } = parent;
  if (kind === "branch" && isEmpty && records.get(parent.key)) {
    clock = { ...startClock(clock.position, now + START_MS), jumps: true };
  } else if (kind === "step" && isEmpty && record && record.status !== "waiting") {
    // The step was cut short, and the time since then counts against its branch.
    clock = clockAt(now, now);
  }
  const contender = new Contender(parent, kind, key, clock, now);
  if (record && ((kind === "call" && record.status === "failed") || isFinished(record))) contender.restore(record);
  return contender;
}
