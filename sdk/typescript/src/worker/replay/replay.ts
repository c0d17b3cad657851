// Gives each operation of a handler its stored outcome (its record) from earlier attempts, and decides which output is
// sent, buffered or dropped. A replay is a run of the handler that follows an earlier attempt. This module does no I/O.
//
// Suppose that the worker dies after this handler has written "Done":
//
//   write("Hi. ");  step("a", () => write("A"));  write("Done");  step("b", …)
//
//   attempt 1   sends "Hi. ", "A", then a `step` part with the record of /step:a#1, then "Done".
//   attempt 2   drops "Hi. ", gets the result of /step:a#1 without running it, sends "Done", and runs /step:b#1.
//
// The handler and its operations form a tree of scopes, and each operation has a key that names its record. A `step`
// part makes all earlier output final. Output that is not final is removed from the stream (retracted) when a new
// attempt sends its first chunk. In the example, that happens to the first "Done".
//
// A scope's mark is the operation at which its final output ends, here /step:a#1. A replay drops what the scope writes
// until it has reached that operation. If that differs from what readers have, the stream is outdated, and a new
// attempt sends all output again (see `written-output.ts`).
//
// Parallel steps hold back their output until they end, and their records store an `order`, so that they end in the
// same order in every attempt.
//
// An operation commits by sending its changed records together with a `step` part.

import { type Checkpoint, importEntries } from "../../old-records/checkpoints.js";
import { type RaceParticipant, joinRace } from "./race-order.js";
import { libraryFatal } from "../errors.js";
import { stepNotReplayed } from "../stops.js";
import { type FailedTry, Failures } from "./failures.js";
import { Logs } from "./logs.js";
import { pathNameOf, RecordedPath } from "./recorded-path.js";
import { RecordMatcher } from "./record-matching.js";
import { append, Outbox, type Output } from "./outbox.js";
import {
  type RecordChanges,
  isFailedChild,
  isFinished,
  isOpen,
  Records,
  ROOT,
  STARTED_CHILD_PREFIX,
  type StepRecord,
} from "./records.js";
import { nameOnPath, type Operation, Scope, type Wait } from "./scope.js";
import { WrittenOutput } from "./written-output.js";

/** A record omits the step's output if the output would make it too large for a request. */
const RECORD_CHARS_MAX = 2.5 * 1024 * 1024;
const OUTPUT_CHARS_ALWAYS_KEPT = 128 * 1024;

const isText = ({ type }: Output): boolean => type === "text" || type === undefined;

export interface SavedProgress {
  records?: StepRecord[];
  checkpoint?: Checkpoint | null | undefined;
}

export class Replay {
  readonly outbox = new Outbox();
  readonly logs = new Logs();
  readonly records: Records;
  readonly failures: Failures;
  readonly written: WrittenOutput;
  /** Whether earlier attempts, or an earlier task, have left records. */
  readonly hasEarlierRecords: boolean;
  readonly root = new Scope(undefined, { name: ROOT });
  /** The open operations that are neither waiting nor running other operations. */
  readonly working = new Set<Scope>();
  readonly #waiting = new Set<Scope>();
  /** The scope of each `task.messages` loop that is waiting for a message. */
  readonly listening: Scope[] = [];
  /** The open operations in races. */
  readonly raceScopes = new Map<RaceParticipant, Scope>();
  /** Increases whenever the replay reaches a record, or leaves an operation that has one. */
  progress = 0;
  /** The steps whose function is running, and must not run again merely because the task is parked. */
  readonly unrepeatableSteps = new Set<Scope>();
  /** The open operations that are about to end, sorted by their `order`. */
  readonly #endingScopes: Scope[] = [];
  readonly #reachedKeys = new Set<string>();
  /** The records that changed before the handler began. They are sent before the first new record. */
  #preparedRecords: StepRecord[];
  /** The scope that has written output to the stream since the last `step` part. That output is not final yet. */
  #writer = this.root;
  /** Whether a step has failed since the last `step` part. */
  #hasFailed = false;
  /** Whether an operation has failed since the last `step` part, and has left unfinished output in the stream. */
  #isPartlyStreamed = false;
  /** Whether the handler itself has sent output since the last `step` part. */
  #hasRootWritten = false;
  /** The keys of the records whose output has been sent since the last `step` part. */
  readonly #unfinishedRecords = new Set<string>();

  constructor(
    { records = [], checkpoint }: SavedProgress,
    public attempt: number,
    readonly now: () => number,
    idReplacement?: [string, string],
  ) {
    this.records = new Records(records, checkpoint?.marks);
    this.#preparedRecords = importEntries(this.records, checkpoint ?? {}, Math.max(attempt - 1, 1), now());
    this.failures = new Failures(this.records);
    this.written = new WrittenOutput(this.records, idReplacement);
    this.hasEarlierRecords = this.records.size > 0;
    if (this.written.isOutdated) this.#restartStream();
    this.root.isReplaying = this.records.marks.has(ROOT);
  }

  // Operations

  /** Opens a scope for a new operation. A step without an id gets its key later, from `matchRecord`. */
  enter(parent: Scope, operation: Operation, isStartDeterministic = true): Scope {
    const scope = new Scope(parent, operation);
    const matcher = this.#matcherFor(parent, operation);
    scope.matchGroup = {
      matcher,
      position: matcher.begin(isStartDeterministic, operation.recognition && operation.digest),
    };
    scope.pathId = this.pathOf(parent).begin(nameOnPath(operation));
    scope.startedMs = this.now();
    scope.began = this.records.lastOrder;
    if (parent.open.size > 0) scope.state.is_parallel = true;
    this.working.delete(parent);
    parent.open.add(scope);
    this.working.add(scope);
    if (operation.recognition !== "step") this.matchRecord(scope, false);
    return scope;
  }

  /** Gives a scope its record key. Returns false if the key depends on whether more steps of the same name start. */
  matchRecord(scope: Scope, hasWaited: boolean): boolean {
    const { matchGroup, operation, parent } = scope;
    if (!matchGroup || !parent || scope.key) return true;

    const { matcher, position } = matchGroup;
    const { digest = "", recognition, isInterchangeable, variant } = operation;
    if (operation.isEffect) {
      scope.key = matcher.keyOfEffect(position, digest, scope.label, hasWaited) ?? "";
    } else if (recognition === "step") {
      scope.key = matcher.keyOfStep(position, digest, scope.label, hasWaited, isInterchangeable) ?? "";
    } else if (recognition === "sleep") {
      scope.key = matcher.keyByDigestOrPosition(position, digest);
    } else if (variant !== undefined) {
      scope.key = matcher.keyByVariant(position, variant);
    } else {
      scope.key = matcher.keyByPosition(position);
    }

    if (!scope.key) return false;

    this.written.noteOperation(parent, scope);
    scope.isReplaying = this.records.marks.has(scope.key);
    this.failures.recordStart(scope);

    const record = this.reach(parent, scope.key);
    // A renamed step also counts under its former name.
    if (record && operation.formerName && record.name !== scope.label) this.pathOf(parent).begin(pathNameOf(record));
    if (record) this.#restore(scope, record);
    if (!parent.open.has(scope)) return true;

    scope.participant = joinRace(parent.participant, operation.kind ?? "call", scope.key, this.records, this.now());
    if (scope.participant) this.raceScopes.set(scope.participant, scope);
    return true;
  }

  /** Returns a key for something that is not a single operation, such as a loop over messages. */
  nextKey(parent: Scope, name: string): string {
    const matcher = this.#matcherFor(parent, { name });
    return matcher.keyByPosition(matcher.begin(true));
  }

  /** Returns the path that earlier attempts or tries have recorded in a scope. */
  pathOf(scope: Scope): RecordedPath {
    scope.recordedPath ??= new RecordedPath(this.records, scope.key);
    return scope.recordedPath;
  }

  /** Marks a record in the scope `parent` as reached by this replay, and returns it. */
  reach(parent: Scope, key: string): StepRecord | undefined {
    const record = this.records.get(key);
    this.#reachedKeys.add(key);
    if (!record) return undefined;

    this.pathOf(parent).reach(record);
    this.progress += 1;
    return record;
  }

  hasReached(key: string): boolean {
    return this.#reachedKeys.has(key);
  }

  /**
   * Returns `scope` if it is still open, and otherwise the nearest enclosing scope that is. A scope can be closed while
   * its code still runs, for example if a step has started a timer and then returned.
   */
  nearestOpen(scope: Scope | undefined): Scope {
    return scope?.path.findLast((outer) => outer.parent?.open.has(outer)) ?? this.root;
  }

  setWait(scope: Scope, wait: Wait | undefined): void {
    if (!scope.parent?.open.has(scope)) return;
    scope.wait = wait;
    if (wait) {
      this.working.delete(scope);
      this.#waiting.add(scope);
    } else {
      this.#waiting.delete(scope);
      this.working.add(scope);
    }
  }

  /** Whether the handler has operations, and all of them wait. */
  get isWaiting(): boolean {
    return this.working.size === 0 && this.#waiting.size > 0;
  }

  get waits(): Wait[] {
    return [...this.#waiting].flatMap(({ wait }) => wait ?? []);
  }

  get scopesAwaitingCapacity(): Set<Scope> {
    return new Set([...this.#waiting].flatMap(({ wait, path }) => (wait?.isForCapacity ? path : [])));
  }

  setOrder(scope: Scope, order: number | undefined): void {
    if (scope.order !== undefined) this.#endingScopes.splice(this.#indexOfOrder(scope.order), 1);
    scope.order = order;
    if (order !== undefined) this.#endingScopes.splice(this.#indexOfOrder(order), 0, scope);
  }

  /**
   * The operation that must end next. Operations end in the same order in every attempt, so that the operations which
   * follow them also begin in the same order.
   */
  get nextToLeave(): Scope | undefined {
    return this.#endingScopes[0];
  }

  mayLeave(scope: Scope): boolean {
    return scope.order === undefined || scope === this.nextToLeave;
  }

  leave(scope: Scope): void {
    const { parent } = scope;
    if (!parent?.open.delete(scope)) return;

    parent.lastOrder = scope.order ?? parent.lastOrder;
    this.setOrder(scope, undefined);
    this.working.delete(scope);
    this.#waiting.delete(scope);
    scope.matchGroup?.matcher.end();

    if (scope.participant) this.raceScopes.delete(scope.participant);
    scope.participant?.leave(this.now());
    if (scope.storedEnd !== undefined) {
      for (const participant of this.raceScopes.keys()) participant.recordOutsideWaitEnd(scope.storedEnd, this.now());
    }

    if (parent.parent?.open.has(parent)) {
      if (parent.open.size === 0 && !parent.wait) this.working.add(parent);
      for (const output of scope.final) append(parent.final, output);
      for (const output of scope.unfinished) append(parent.unfinished, output);
    }

    if (scope.isRestored) this.progress += 1;
    if (scope.isNewFailure) parent.failures.push(scope);
    parent.hasInvalidText ||= scope.isNewFailure && scope.hasInvalidText;
    parent.hasPartialOutput ||= scope.hasPartialOutput;

    scope.clearOutput();
    this.failures.recordEnd(scope);
    this.#writer = this.nearestOpen(this.#writer);
  }

  /** Ends an operation and all operations inside it, and returns their scopes. Their records are not changed. */
  abort(scope: Scope): Scope[] {
    const inner = [...scope.open].flatMap((open) => this.abort(open));
    scope.isAborted = true;
    this.unrepeatableSteps.delete(scope);
    this.leave(scope);
    return [...inner, scope];
  }

  /** Abandons a try of a step, and returns the operations that were open in it. */
  abandonTry(scope: Scope): Scope[] {
    scope.generation += 1;
    return [...scope.open].flatMap((open) => this.abort(open));
  }

  /** Prepares a failed step for its next try. `hasUnfinished` says whether the stream has output of the failed try. */
  restart(scope: Scope, error: unknown): FailedTry & { hasUnfinished: boolean } {
    const hasUnfinished = scope.unfinished.length > 0 || this.#hasPartialOutput(scope);
    const failedTry = this.failures.prepareRetry(error, scope);
    this.#hasFailed ||= hasUnfinished;
    this.#isPartlyStreamed ||= hasUnfinished;
    this.#stopWriting(scope);
    scope.matcher.clear();
    scope.clearOutput();
    scope.isReplaying = this.records.marks.has(scope.key);
    scope.hasDropped = false;
    scope.written = undefined;
    scope.hasInvalidText = false;
    scope.hasNewOperation = false;
    scope.lastOrder = 0;
    scope.recordedPath = undefined;
    scope.failures = [];
    scope.hasPartialOutput = false;
    scope.needsNewAttempt = false;
    return { ...failedTry, hasUnfinished };
  }

  /**
   * Notes that a scope goes on after failures inside it. `next` identifies the operation that begins, or is "write" or
   * "return". The failures are sent with that name, so that a replay can tell whether it takes the same path.
   */
  goOn(scope: Scope, next: string): void {
    const hasInvalidText = scope.failures.some((failure) => failure.hasInvalidText);
    if (hasInvalidText) this.written.markOutdated();

    scope.needsNewAttempt ||= this.#hasPartialOutput(scope) || (hasInvalidText && next === "write" && this.mayRestart);
    scope.hasPartialOutput = false;
    // If the attempt dies after a write, the next attempt retracts that output, so the failures need not be stored yet.
    if ((next === "write" || next === "return") && !scope.needsNewAttempt && !hasInvalidText) return;

    // Code that has yet to reach recorded work may not match, and a rollback must not have to follow its path.
    const isBinding = !this.pathOf(scope).hasSkippedEffects;
    if (!isBinding && next === "return" && !scope.needsNewAttempt) return;

    for (const { key } of scope.failures.splice(0)) {
      const { kind, state } = this.records.get(key) ?? {};
      if (isBinding && (kind === "step" || kind === "race")) this.records.put(key, { state: { ...state, next } });
    }
    scope.failuresCommit = this.savePending();
  }

  /** Sends the pending records, if there are any. Returns the number of the commit after which all are stored. */
  savePending(): number {
    return this.records.hasPending ? this.save() : this.outbox.lastCommitNumber;
  }

  /** Records when each unfinished step of a race began, so that the time until the next worker does not count. */
  stopRaceClocks(): void {
    for (const [{ clock }, scope] of this.raceScopes) {
      const isUnfinished = scope.operation.kind === "step" && scope.order === undefined;
      if (isUnfinished && !scope.isHeld && !scope.wait?.isBackoff) {
        this.record(scope, { status: "running", state: { at: clock.position.time } });
      }
    }
  }

  // Output

  /** Whether the stream is outdated, and no step would have to run again if a new attempt restarted the stream now. */
  get mayRestart(): boolean {
    return this.written.isOutdated && this.unrepeatableSteps.size === 0;
  }

  /** Whether the stream has unfinished output of a failed operation. */
  get isPartlyStreamed(): boolean {
    return this.#isPartlyStreamed;
  }

  /**
   * Whether the scope's output can be sent at once. While parallel branches are running, output has to be buffered
   * instead.
   */
  maySend(scope: Scope): boolean {
    return this.#writer === scope || scope.path.every(({ open, buffered }) => open.size <= 1 && buffered.length === 0);
  }

  write(scope: Scope, output: Output): void {
    this.failures.recordWrite(scope);
    if (scope.isReplaying) {
      scope.hasDropped = true;
      if (scope.parent) append(scope.final, output);
    } else if (scope.needsNewAttempt) {
      append(scope.buffered, output);
    } else if (scope.open.size > 0) {
      throw libraryFatal(
        "the handler wrote output outside a step while parallel branches were running (for example, in " +
          "Promise.all()). A replay might produce that output in a different order, so move the write into a " +
          "step",
      );
    } else if (this.maySend(scope)) {
      this.#writer = scope;
      this.outbox.add(output);
      if (scope.parent) append(scope.unfinished, output);
      else this.#hasRootWritten = true;
    } else {
      append(scope.buffered, output);
    }
  }

  /**
   * Lets the handler go on, without a replay, after failed operations have left output in the stream. Under a new
   * claim, readers drop all unfinished output, which may include valid output too.
   */
  discardPartialOutput(isDroppedByReaders: boolean): void {
    const openScopes = new Set([...this.working, ...this.#waiting].flatMap(({ path }) => path));
    const hasValidOutput =
      this.#hasRootWritten ||
      this.#unfinishedRecords.size > 0 ||
      openScopes.values().some(({ unfinished }) => unfinished.length > 0);
    if (hasValidOutput || !isDroppedByReaders) this.written.markOutdated();

    for (const scope of openScopes) scope.needsNewAttempt = false;
    this.#isPartlyStreamed = false;
    this.#hasFailed = false;
  }

  /**
   * Restores a scope's output from its finished record. Returns true if that output is missing from the stream and has
   * to be committed.
   */
  restoreOutput(scope: Scope, { output = [], marks, status, attempt, state, key }: StepRecord): boolean {
    // Count how many of the record's parts are already in this task's stream. If the record has `marks`, it was
    // committed with its output, so all parts are there. If `attempt` is 0, the record was copied from the original
    // task into this retry. A retry has a new stream, so no parts are there.
    let finalCount = state?.final ?? 0;
    if (marks) finalCount = output.length;
    else if (attempt === 0) finalCount = 0;

    scope.final = output.slice(0, finalCount);
    if (finalCount === output.length) return false;
    if (status === "completed") {
      scope.buffered = [...output];
      return true;
    }

    scope.isReplaying = false;
    for (const item of output.slice(finalCount)) this.write(scope, item);
    this.#unfinishedRecords.add(key);
    return false;
  }

  /**
   * Records that the handler has received a steering message. No `step` part is sent, because a message can arrive in
   * the middle of other output.
   */
  recordMessage(scope: Scope, key: string, id: string, text: string, at?: number): void {
    const output = [{ type: "message" as const, id, text }];
    const fields = {
      kind: "message",
      name: "",
      status: "completed",
      output,
      result: text,
      state: { message: id, ...(at !== undefined && { at }) },
    } as const;

    this.sendMessagePart(this.put(scope, key, { ...fields, ended_ms: this.now() }));
  }

  /** Sends a message's part, unless the stream already has it. */
  sendMessagePart({ key, marks, output = [] }: StepRecord): void {
    if (marks || this.#unfinishedRecords.has(key)) return;
    for (const part of output) this.outbox.add(part);
    if (output.length > 0) this.#unfinishedRecords.add(key);
  }

  // Records

  /** Changes a scope's record, which is sent with the next commit. */
  record(scope: Scope, changes: RecordChanges): StepRecord {
    const { operation, matchGroup, parent = this.root } = scope;
    const { kind = "step", digest, recognition, variant } = operation;
    const matcherState = recognition === "step" && digest ? matchGroup?.matcher.state(digest) : undefined;

    const fields = {
      kind,
      name: scope.label,
      digest,
      tries: scope.tries,
      started_ms: scope.startedMs,
      began: scope.began,
    };

    const cleared = { ended_ms: undefined, order: undefined, output: undefined, result: undefined };
    const state = { ...scope.state, ...matcherState, ...(variant !== undefined && { variant }), ...changes.state };
    scope.isRecorded = true;
    return this.put(parent, scope.key, { ...fields, ...cleared, ...changes, state });
  }

  /**
   * Updates or adds the record of an operation in the scope `parent`. It also records the enclosing steps if they have
   * no record yet, because a replay finds the operation's record through theirs.
   */
  put(parent: Scope, key: string, changes: RecordChanges): StepRecord {
    if (parent.parent && !parent.isRecorded) this.record(parent, { status: "running" });
    const times = this.records.get(key) ? {} : { tries: 1, started_ms: this.now(), began: this.records.lastOrder };
    return this.records.put(key, { ...times, attempt: this.attempt, ...changes }, parent.key);
  }

  /** Returns the end time and the next `order`, for an operation that ends now. */
  endFields(): { ended_ms: number; order: number } {
    this.records.lastOrder += 1;
    return { ended_ms: this.now(), order: this.records.lastOrder };
  }

  /**
   * Records an operation's end. The record includes the operation's output, which a retry of the task writes to its own
   * stream.
   */
  finish(scope: Scope, changes: RecordChanges): StepRecord {
    const { kind } = scope.operation;
    const all: Output[] = [];
    for (const output of [...scope.final, ...scope.unfinished, ...scope.buffered]) append(all, output);
    const chars = all.length > 0 ? JSON.stringify(all).length : 0;
    const fits = chars <= OUTPUT_CHARS_ALWAYS_KEPT || chars + JSON.stringify(changes).length <= RECORD_CHARS_MAX;

    // A race stores no output, because a replay gets the output from the record of the winning branch.
    const output = all.length > 0 && fits && kind !== "race" ? all : undefined;
    const state = { ...changes.state, ...(!fits && { output_omitted: true }) };
    if (scope.participant?.parent) state.at = scope.participant.finish(this.now());

    const record = this.record(scope, { ...changes, ...this.endFields(), output, state });
    this.setOrder(scope, record.order);
    return record;
  }

  /**
   * Records an operation's failure with the status `caught`, so that a replay throws the same error and takes the same
   * path. If the handler does not catch the error, `Failures.prepareRetry` later changes the status to `failed`. Omit
   * `changes` if the record already has the failure.
   *
   * The record keeps only the output that is already final, followed by `lastPart`. A replay therefore does not write
   * the operation's unfinished output again.
   */
  recordFailure(scope: Scope, error: unknown, changes?: RecordChanges, lastPart?: Output): void {
    if (changes) {
      this.noteFailure(scope);
      const { final, unfinished } = scope;
      this.#isPartlyStreamed ||= unfinished.length > 0;
      scope.hasPartialOutput ||= unfinished.length > 0;
      scope.hasDiscarded = scope.buffered.length > 0;
      scope.buffered = [];
      scope.unfinished = [];

      const { output, state, marks: earlierMarks } = this.finish(scope, { ...changes, status: "caught" });
      const parts = lastPart && output ? [...final, lastPart] : output && [...final];

      // The `marks` of a wait say how much of the earlier output the wait has made permanent. Without them, a replay
      // would stream that output again. But they also say that all of the record's own parts are in the stream, which
      // is not true of `lastPart`. In that case, the handler's record takes them over.
      const isWait = !["step", "branch", "race"].includes(scope.operation.kind ?? "step");
      const marks = lastPart ? undefined : ((isWait ? earlierMarks : undefined) ?? this.records.marksOf([]));
      this.records.put(scope.key, { output: parts, marks, state: { ...state, final: final.length } });
      if (lastPart) {
        this.failures.recordMarks(scope.path.slice(0, -1).map(({ key }) => key));
        this.outbox.add(lastPart);
        this.#unfinishedRecords.add(scope.key);
      }
    }

    this.failures.add(scope, error);
    this.#hasFailed ||= scope.operation.kind !== "call" || scope.hasPartialOutput;
    this.#stopWriting(scope);
  }

  /**
   * Notes that an operation has failed in this attempt. Its final text is left out of its record, and so out of a
   * restarted stream.
   */
  noteFailure(scope: Scope): void {
    scope.isNewFailure = true;
    scope.hasInvalidText ||= scope.final.some(isText);
    scope.final = scope.final.filter((output) => !isText(output));
    if (scope.hasInvalidText) scope.state.has_invalid_text = true;
  }

  /**
   * Whether a scope can commit now. A commit makes all earlier output final, so it must wait while another branch has
   * unfinished output in the stream.
   */
  mayCommit(scope: Scope): boolean {
    return scope.path.includes(this.#writer);
  }

  /**
   * Sends the buffered output, and then the pending records together with a `step` part, which makes the output final.
   * `keys` names the records that the scope has changed. Returns the commit's number.
   */
  commit(scope: Scope, keys: string[]): number {
    const isSilent = scope.final.length + scope.unfinished.length + scope.buffered.length === 0;
    const isStep =
      scope.operation.kind === "step" || scope.operation.kind === "branch" || scope.operation.kind === "race";

    // After a step has failed, a later step that writes no output may be a cleanup, after which the handler rethrows
    // the error. Save the record of such a step without a `step` part. That part would make the failed step's output
    // final, and the next try could then not retract the output.
    if (this.#hasFailed && isSilent && isStep) return this.save();

    for (const outer of scope.path) {
      for (const output of outer.buffered) this.outbox.add(output);
      for (const output of [...outer.unfinished, ...outer.buffered]) append(outer.final, output);
      outer.unfinished = [];
      outer.buffered = [];
      if (outer.parent && !outer.parent.isReplaying && !outer.parent.hasDiscarded) {
        this.records.marks.set(outer.parent.key, outer.key);
      }
    }

    const enclosingKeys = scope.path.slice(0, -1).map(({ key }) => key);
    for (const key of this.#unfinishedRecords) this.records.put(key, { marks: this.records.marksOf([]) });
    for (const key of keys) this.records.put(key, { marks: this.records.marksOf(enclosingKeys) });

    // This commit makes the partial output of another branch's failed operation final.
    if (this.#isPartlyStreamed) this.written.markOutdated();

    this.#isPartlyStreamed = false;
    this.#hasRootWritten = false;
    this.#unfinishedRecords.clear();
    this.#hasFailed = false;
    this.#writer = this.root;
    return this.#send(true);
  }

  /** Sends the pending records, and makes no output final. */
  save(charged?: string): number {
    return this.#send(false, charged);
  }

  /** Marks all open records inside a record as withdrawn. The server then cancels their questions and child tasks. */
  withdrawInside(key: string): void {
    for (const record of this.records.inside(key).filter(isOpen)) {
      this.#withdraw(record);
      this.withdrawInside(record.key);
    }
  }

  /** Makes the server cancel the children that the handler has stopped waiting for. */
  withdrawOpenCalls(): void {
    for (const record of this.records.all()) {
      // A map may be left early on purpose, and a child of `task.start` is meant to keep running.
      const isDetached = record.key.includes("/map:") || record.key.startsWith(STARTED_CHILD_PREFIX);
      if (record.child && record.status === "waiting" && !isDetached) this.#withdraw(record);
    }
  }

  // Divergence

  /** Flags the records that a scope has ended without reaching, withdraws the waits among them, and returns them. */
  leaveUnreached(scope: Scope): StepRecord[] {
    const unreached = this.#unreachedInside(scope);
    for (const record of unreached) {
      this.records.put(record.key, { left_behind: true });
      if (record.status === "waiting") this.#withdraw(record);
    }
    return unreached;
  }

  /** Call this when a scope has returned. Throws if the scope has left the recorded path. */
  checkEnd(scope: Scope): void {
    const path = this.pathOf(scope);
    path.pay("return");
    const divergence = path.divergenceBefore();
    if (divergence) throw divergence;

    this.#checkEffects(scope);
    if (path.hasSkippedEffects) throw stepNotReplayed([...path.skippedEffects()]);
    this.leaveUnreached(scope);
    this.written.settleMark(scope);
  }

  /**
   * Withdraws the open questions that the handler or a waiting step has passed over for a new operation. Call this before
   * the task is parked or fails. An answered question stays, because other code may return to it.
   */
  withdrawMissedQuestions(outcomes: { answer(id: string): unknown }): void {
    for (const outer of new Set([this.root, ...[...this.#waiting].flatMap(({ path }) => path)])) {
      const missed = outer.hasNewOperation ? this.#unreachedInside(outer).filter(isWaitingQuestion) : [];
      const unanswered = missed.filter(({ question }) => !outcomes.answer(question));
      for (const record of unanswered) this.#withdraw(record);
      if (unanswered.length < missed.length) this.#expectNoWaitingQuestion(outer);
    }
  }

  /** Each version of the code reaches only its own wording of a question. */
  #expectNoWaitingQuestion(scope: Scope): void {
    for (const { key, state } of this.records.inside(scope.key).filter(isWaitingQuestion)) {
      // A task is kept only if no record is pending, so the flag must not be written again.
      if (!state?.optional) this.records.put(key, { state: { ...state, optional: true } });
    }
  }

  /**
   * Call this before the task is parked. A scope that waits at a new operation gets no further in any replay, until
   * that wait is over. So its mark is settled now.
   */
  checkWaits(): void {
    for (const outer of new Set([...this.#waiting].flatMap(({ path }) => path))) this.#checkEffects(outer);

    for (const { wait, isRestored, path } of this.#waiting) {
      if (!isRestored && !wait?.isBackoff) path.forEach((outer) => this.written.settleMark(outer));
    }
  }

  #unreachedInside(scope: Scope): StepRecord[] {
    const isUnreached = (record: StepRecord): boolean =>
      !this.#reachedKeys.has(record.key) &&
      !record.left_behind &&
      !record.key.startsWith(STARTED_CHILD_PREFIX) &&
      record.kind !== "message" &&
      (isFinished(record) || record.status === "waiting");

    return this.records.inside(scope.key).filter(isUnreached);
  }

  #withdraw({ key }: StepRecord): void {
    this.records.put(key, { status: "withdrawn", ended_ms: this.now() });
  }

  /** Makes readers discard all output. The replay then sends the output again, as a retry does. */
  #restartStream(): void {
    const markedScopes = [...this.records.marks.keys()];
    this.#preparedRecords = this.#preparedRecords.concat(this.written.forgetStream());
    this.save();
    // A checkpoint's marks would otherwise apply again in the next attempt.
    this.failures.recordMarks(markedScopes);
    this.outbox.addRestart(this.written.markCurrent());
  }

  #hasPartialOutput(scope: Scope): boolean {
    return scope.hasPartialOutput && this.#isPartlyStreamed;
  }

  #checkEffects(scope: Scope): void {
    for (const matcher of scope.matcher.values()) matcher.checkEffects();
  }

  #matcherFor(parent: Scope, { name, formerName }: Operation): RecordMatcher {
    const hasRecords = (name: string): boolean => this.records.withKeyPrefix(`${parent.key}/${name}`).length > 0;
    let matcher = parent.matcher.get(name);
    if (!matcher) {
      const keyPrefix = `${parent.key}/${formerName && hasRecords(formerName) && !hasRecords(name) ? formerName : name}`;
      matcher = new RecordMatcher(keyPrefix, this.records.withKeyPrefix(keyPrefix));
      parent.matcher.set(name, matcher);
    }
    return matcher;
  }

  #restore(scope: Scope, record: StepRecord): void {
    const { status, state = {}, tries = 0 } = record;
    // Decide whether the operation continues from its record, by reusing the outcome or resuming the wait. Otherwise
    // the operation runs again as a new try.
    const keepsChild = isFailedChild(record) || (record.kind === "call" && status === "running");
    const continuesRecord = isFinished(record) || status === "waiting" || keepsChild;

    scope.isRestored = true;
    scope.isRecorded = continuesRecord;
    scope.tries = continuesRecord ? tries : tries + 1;
    if (status !== "pending") scope.began = record.began ?? 0;
    if (continuesRecord) scope.startedMs = record.started_ms ?? 0;
    if (continuesRecord) this.setOrder(scope, record.order);

    const formerIds = [...(state.former_ids ?? []), ...(!continuesRecord && record.question ? [record.question] : [])];
    if (formerIds.length > 0) scope.state.former_ids = formerIds;
    if (continuesRecord && state.written) scope.state.written = state.written;
    if (state.idempotency_key) scope.state.idempotency_key = state.idempotency_key;
    if (state.waited_ms) scope.state.waited_ms = state.waited_ms;
    if (state.used) scope.state.used = state.used;
    if (state.failures && isOpen(record)) scope.state.failures = state.failures;
  }

  #stopWriting(scope: Scope): void {
    if (this.#writer === scope) this.#writer = this.nearestOpen(scope.parent);
  }

  #indexOfOrder(order: number): number {
    let low = 0;
    let high = this.#endingScopes.length;
    while (low < high) {
      const middle = (low + high) >> 1;
      if (Number(this.#endingScopes[middle]?.order) < order) low = middle + 1;
      else high = middle;
    }
    return low;
  }

  #send(isStep: boolean, charged?: string): number {
    for (const record of this.#preparedRecords.splice(0)) this.outbox.addCommit(false, [record]);
    return this.outbox.addCommit(isStep, this.records.takePending(), this.logs.take(), charged);
  }
}

function isWaitingQuestion(record: StepRecord): record is StepRecord & { question: string } {
  return Boolean(record.question) && record.status === "waiting";
}
