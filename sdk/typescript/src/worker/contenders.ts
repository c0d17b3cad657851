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
  /** Whether no step has run since the last wait. */
  followsWait?: boolean;
}

const clockAt = (time: number, runsFrom: number): Clock => ({ position: { time, stored: time, number: 0 }, runsFrom });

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
  #isWait: boolean;

  constructor(
    readonly parent: Contender | undefined,
    readonly kind: Kind,
    readonly key: string,
    public clock: Clock,
    now: number,
  ) {
    this.#isWait = kind !== "step" && kind !== "branch" && kind !== "race";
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
    return this.end ?? read(this.clock.jumps ? clockAt(now, now) : this.clock, now);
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
   * How long it holds back a rival that ends there. Infinity means until it changes.
   * With `ignoresLag`, running code does not delay what has happened since that code began.
   */
  delayMs(end: Position, now: number, ignoresLag: boolean): number {
    if (this.end) return isBefore(this.end, end) ? Infinity : 0;
    if (this.hasNews && !this.isBeingChecked && !this.hasNews()) return 0;
    if (this.#isWait || this.hasNews) return this.began <= end.time ? Infinity : 0;
    const { position, runsFrom, jumps } = this.clock;
    if (!isBefore(read(this.clock, now), end) || (ignoresLag && end.time >= runsFrom)) return 0;
    return Math.max(0, runsFrom + (jumps ? 0 : end.time - position.time) + 1 - now);
  }

  /** Lets its clock run on from its end. */
  resume(now: number, hasWaited: boolean): void {
    const { end, clock } = this;
    this.end = undefined;
    if (!end) return;
    if (!hasWaited) {
      const stepRunsFrom = clock.jumps ? now : Math.max(now, clock.runsFrom);
      const runsFrom = this.kind === "step" ? stepRunsFrom : now + PAUSE_MS;
      this.clock = { ...clock, position: end, runsFrom, jumps: false };
    } else if (clock.hasWaited && end.stored <= clock.position.time) {
      // Without this, a branch that works through a backlog of events would stop its clock.
      this.clock = { ...clock, followsWait: true };
    } else {
      const isTied = end.stored < end.time && [...this.rivals()].some((rival) => rival.end?.time === end.time);
      const runsFrom = now + (isTied ? HEAD_START_MS : PAUSE_MS);
      this.clock = { position: end, runsFrom, hasWaited: true, followsWait: true };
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
    this.clock = { position: this.end, runsFrom: 0 };
    // A retry may repeat the timer after an inherited wait, and that timer starts anew.
    this.#isWait &&= Boolean(attempt);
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
    clock = { position: clock.position, runsFrom: now + START_MS, jumps: true };
  } else if (kind === "step" && isEmpty && record && record.status !== "waiting") {
    // The step was cut short, and the time since then counts against its branch.
    clock = clockAt(now, now);
  }
  const contender = new Contender(parent, kind, key, clock, now);
  if (record && ((kind === "call" && record.status === "failed") || isFinished(record))) contender.restore(record);
  return contender;
}
