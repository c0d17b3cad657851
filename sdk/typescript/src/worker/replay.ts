// Decides what an operation gets in a replay, and which output is sent, held or dropped. It does no I/O.
//
// Take this handler, whose worker is lost after "Done":
//
//   write("Hi. ");  step("a", () => write("A"));  write("Done");  step("b", …)
//
//   attempt 1   sends "Hi. ", "A", then a `step` part with the record of /step:a#1, then "Done".
//   attempt 2   drops "Hi. ", gets the result of /step:a#1 without running it, sends "Done", and runs /step:b#1.
//
// The handler and its operations are a tree of *scopes*, and each operation's *key* names its record. A `step` part makes
// all output before it final, and a new attempt's first chunk takes back the rest: here the first "Done". A scope's *mark*
// is the operation at which its final output ends: here /step:a#1. Until a replay has entered that, it drops what the scope
// writes. Parallel steps hold their output until they end, and end in the same *order* in every attempt.

import { type Checkpoint, importEntries } from "./checkpoint.js";
import { type Contender, join } from "./contenders.js";
import { Fatal, ReplayDiverged } from "./errors.js";
import { Failures } from "./failures.js";
import { Logs } from "./logs.js";
import { Namesakes } from "./namesakes.js";
import { append, Outbox, type Output } from "./outbox.js";
import { type Changes, isFinished, isOpen, Records, ROOT, STARTED, type StepRecord } from "./records.js";
import { type Operation, Scope, type Wait } from "./scope.js";

/** A step's output is left out of a record that would be too large for a request with it. */
const RECORD_CHARS_MAX = 2.5 * 1024 * 1024;
const OUTPUT_CHARS_ALWAYS_KEPT = 128 * 1024;

export interface Saved {
  records?: StepRecord[];
  checkpoint?: Checkpoint | null | undefined;
}

export class Replay {
  readonly outbox = new Outbox();
  readonly logs = new Logs();
  readonly records: Records;
  readonly failures: Failures;
  readonly root = new Scope(undefined, { name: ROOT });
  /** The open operations that neither wait nor contain others, and those that wait. */
  readonly working = new Set<Scope>();
  readonly #waiting = new Set<Scope>();
  /** A scope for each listener that waits for a steering message. */
  readonly listening: Scope[] = [];
  /** The open operations in races. */
  readonly contending = new Map<Contender, Scope>();
  /** The open operations that have their order, sorted by it. */
  readonly #ending: Scope[] = [];
  readonly #reached = new Set<string>();
  /** From a checkpoint. They are sent before the first new record. */
  readonly #imported: StepRecord[];
  /** The scope whose output follows the stream's last `step` part. */
  #writer = this.root;
  /** Since that part: whether a step has failed, and the records whose output was sent. */
  #hasFailed = false;
  readonly #unfinishedRecords = new Set<string>();

  constructor(
    { records = [], checkpoint }: Saved,
    readonly attempt: number,
    readonly now: () => number,
  ) {
    this.records = new Records(records, checkpoint?.marks);
    this.#imported = importEntries(this.records, checkpoint ?? {}, Math.max(attempt - 1, 1), now());
    this.failures = new Failures(this.records);
    this.root.isReplaying = this.records.marks.has(ROOT);
  }

  // Operations

  /** A step gets its key from `recognise`, and any other operation at once. */
  enter(parent: Scope, operation: Operation, isAnchored = true): Scope {
    const scope = new Scope(parent, operation);
    const namesakes = this.#namesakes(parent, operation);
    scope.among = { namesakes, place: namesakes.begin(isAnchored, operation.recognition && operation.digest) };
    scope.startedMs = this.now();
    scope.began = this.records.lastOrder;
    this.working.delete(parent);
    parent.open.add(scope);
    this.working.add(scope);
    if (operation.recognition !== "step") this.recognise(scope, false);
    return scope;
  }

  /** Gives a scope its key. Returns false if that depends on whether its namesakes begin meanwhile. */
  recognise(scope: Scope, hasWaited: boolean): boolean {
    const { among, operation, parent } = scope;
    if (!among || !parent || scope.key) return true;
    const { namesakes, place } = among;
    const { digest = "", recognition, isInterchangeable, variant } = operation;
    if (operation.isEffect) scope.key = namesakes.keyOfEffect(place, digest, scope.label, hasWaited) ?? "";
    else if (recognition === "step")
      scope.key = namesakes.keyOfStep(place, digest, scope.label, hasWaited, isInterchangeable) ?? "";
    else if (recognition === "sleep") scope.key = namesakes.keyByDigestOrPlace(place, digest);
    else if (variant !== undefined) scope.key = namesakes.keyByVariant(place, variant);
    else scope.key = namesakes.keyByPlace(place);
    if (!scope.key) return false;
    const { marks } = this.records;
    parent.isReplaying &&= marks.get(parent.key) !== scope.key;
    scope.isReplaying = marks.has(scope.key);
    this.failures.noteBeginning(scope);
    const record = this.reach(scope.key);
    if (record) this.#restore(scope, record);
    if (!parent.open.has(scope)) return true;
    scope.contender = join(parent.contender, operation.kind ?? "call", scope.key, this.records, this.now());
    if (scope.contender) this.contending.set(scope.contender, scope);
    return true;
  }

  /** A key for what is no single operation, such as a loop over messages. */
  nextKey(parent: Scope, name: string): string {
    const namesakes = this.#namesakes(parent, { name });
    return namesakes.keyByPlace(namesakes.begin(true));
  }

  /** Notes that the replay has not passed a record over. */
  reach(key: string): StepRecord | undefined {
    this.#reached.add(key);
    return this.records.get(key);
  }

  hasReached(key: string): boolean {
    return this.#reached.has(key);
  }

  /** Work that a step has begun may outlive the step. */
  nearestOpen(scope: Scope | undefined): Scope {
    return scope?.path.findLast((outer) => outer.parent?.open.has(outer)) ?? this.root;
  }

  setWait(scope: Scope, wait: Wait | undefined): void {
    if (!scope.parent?.open.has(scope)) return;
    scope.wait = wait;
    (wait ? this.working : this.#waiting).delete(scope);
    (wait ? this.#waiting : this.working).add(scope);
  }

  /** Whether the handler has operations, and all of them wait. */
  get isWaiting(): boolean {
    return this.working.size === 0 && this.#waiting.size > 0;
  }

  get waits(): Wait[] {
    return [...this.#waiting].flatMap(({ wait }) => wait ?? []);
  }

  setOrder(scope: Scope, order: number | undefined): void {
    if (scope.order !== undefined) this.#ending.splice(this.#placeOf(scope.order), 1);
    scope.order = order;
    if (order !== undefined) this.#ending.splice(this.#placeOf(order), 0, scope);
  }

  /** Operations end in the same order in every attempt, so that those after them begin in the same order. */
  get nextToLeave(): Scope | undefined {
    return this.#ending[0];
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
    scope.among?.namesakes.end();
    if (scope.contender) this.contending.delete(scope.contender);
    scope.contender?.leave(this.now());
    if (scope.storedEnd !== undefined)
      for (const contender of this.contending.keys()) contender.noteOutsideEnd(scope.storedEnd, this.now());
    if (parent.parent?.open.has(parent)) {
      if (parent.open.size === 0 && !parent.wait) this.working.add(parent);
      for (const output of scope.final) append(parent.final, output);
      for (const output of scope.unfinished) append(parent.unfinished, output);
    }
    [scope.final, scope.unfinished, scope.held] = [[], [], []];
    this.failures.noteEnd(scope);
    this.#writer = this.nearestOpen(this.#writer);
  }

  /** Ends an operation with all that it contains, and returns those. Their records stay as they are. */
  abort(scope: Scope): Scope[] {
    const inner = [...scope.open].flatMap((open) => this.abort(open));
    scope.isAborted = true;
    this.leave(scope);
    return [...inner, scope];
  }

  /** Abandons a try of a step, and returns the operations that were open in it. */
  abandonTry(scope: Scope): Scope[] {
    scope.generation += 1;
    return [...scope.open].flatMap((open) => this.abort(open));
  }

  /** Prepares a failed step for its next try. Returns whether the stream has output of the failed one. */
  restart(scope: Scope, error: unknown): boolean {
    const hasUnfinished = scope.unfinished.length > 0;
    this.failures.prepareRetry(error, scope);
    this.#hasFailed ||= hasUnfinished;
    this.#stopWriting(scope);
    scope.namesakes.clear();
    [scope.final, scope.unfinished, scope.held] = [[], [], []];
    [scope.isReplaying, scope.hasDropped, scope.lastOrder] = [this.records.marks.has(scope.key), false, 0];
    return hasUnfinished;
  }

  // Output

  /** Whether what a scope writes is sent at once, and not held because of parallel branches. */
  maySend(scope: Scope): boolean {
    return this.#writer === scope || scope.path.every(({ open, held }) => open.size <= 1 && held.length === 0);
  }

  write(scope: Scope, output: Output): void {
    this.failures.noteWrite(scope);
    if (scope.isReplaying) {
      scope.hasDropped = true;
      if (scope.parent) append(scope.final, output);
    } else if (scope.open.size > 0) {
      throw new Fatal(
        "the handler wrote output outside a step while parallel branches were running (for example, in " +
          "Promise.all()). A replay might produce that output in a different order, so move the write into a " +
          "step",
      );
    } else if (this.maySend(scope)) {
      this.#writer = scope;
      this.outbox.add(output);
      if (scope.parent) append(scope.unfinished, output);
    } else {
      append(scope.held, output);
    }
  }

  /** Gives a scope the output of its finished record. Returns whether the stream lacks it, so that it is to be committed. */
  restoreOutput(scope: Scope, { output = [], marks, status, attempt, state, key }: StepRecord): boolean {
    const final = marks ? output.length : attempt === 0 ? 0 : (state?.final ?? 0);
    scope.final = output.slice(0, final);
    if (final === output.length) return false;
    if (status === "completed") {
      scope.held = [...output];
      return true;
    }
    scope.isReplaying = false;
    for (const item of output.slice(final)) this.write(scope, item);
    this.#unfinishedRecords.add(key);
    return false;
  }

  /** Taking a message ends no step, since a listener takes messages in the middle of other output. */
  takeMessage(scope: Scope, key: string, id: string, text: string, at?: number): void {
    const output = [{ type: "message" as const, id, text }];
    const own = {
      kind: "message",
      name: "",
      status: "completed",
      output,
      result: text,
      state: { message: id, ...(at !== undefined && { at }) },
    } as const;
    this.showMessage(this.put(scope, key, { ...own, ended_ms: this.now() }));
  }

  /** Sends a message's part, unless the stream has it for good. */
  showMessage({ key, marks, output = [] }: StepRecord): void {
    if (marks || this.#unfinishedRecords.has(key)) return;
    for (const part of output) this.outbox.add(part);
    if (output.length > 0) this.#unfinishedRecords.add(key);
  }

  // Records

  /** Changes a scope's record, which is sent with the next commit. */
  record(scope: Scope, changes: Changes): StepRecord {
    const { operation, among, parent = this.root } = scope;
    const { kind = "step", digest, recognition, variant } = operation;
    const known = recognition === "step" && digest ? among?.namesakes.state(digest) : undefined;
    const own = {
      kind,
      name: scope.label,
      digest,
      tries: scope.tries,
      started_ms: scope.startedMs,
      began: scope.began,
    };
    const cleared = { ended_ms: undefined, order: undefined, output: undefined, result: undefined };
    const state = { ...scope.state, ...known, ...(variant !== undefined && { variant }), ...changes.state };
    scope.isRecorded = true;
    return this.put(parent, scope.key, { ...own, ...cleared, ...changes, state });
  }

  /** Changes any record directly inside a scope. The steps around it are recorded too, so that a replay recognises them. */
  put(parent: Scope, key: string, changes: Changes): StepRecord {
    if (parent.parent && !parent.isRecorded) this.record(parent, { status: "running" });
    const times = this.records.get(key) ? {} : { tries: 1, started_ms: this.now(), began: this.records.lastOrder };
    return this.records.put(key, { ...times, attempt: this.attempt, ...changes }, parent.key);
  }

  /** The fields of an operation that ends now. */
  ending(): { ended_ms: number; order: number } {
    return { ended_ms: this.now(), order: (this.records.lastOrder += 1) };
  }

  /** Records an operation's end, and its output for a retry. */
  finish(scope: Scope, changes: Changes): StepRecord {
    const { kind } = scope.operation;
    const all: Output[] = [];
    for (const output of [...scope.final, ...scope.unfinished, ...scope.held]) append(all, output);
    const chars = all.length > 0 ? JSON.stringify(all).length : 0;
    const fits = chars <= OUTPUT_CHARS_ALWAYS_KEPT || chars + JSON.stringify(changes).length <= RECORD_CHARS_MAX;
    // A race always replays its winner, which has the output.
    const output = all.length > 0 && fits && kind !== "race" ? all : undefined;
    const state = { ...changes.state, ...(!fits && { output_omitted: true }) };
    if (scope.contender?.parent) state.at = scope.contender.finish(this.now());
    const record = this.record(scope, { ...changes, ...this.ending(), output, state });
    this.setOrder(scope, record.order);
    return record;
  }

  /** If the handler deals with the error and goes on, a replay has to take the same way. */
  noteFailure(scope: Scope, error: unknown, changes?: Changes): void {
    if (changes) {
      const [final, { unfinished }] = [scope.final.length, scope];
      scope.hasDiscarded = scope.held.length > 0;
      scope.held = [];
      const { output } = this.finish(scope, { ...changes, status: "caught" });
      // Not joined, so that a replay can write what is not final.
      const parts = output && [...scope.final, ...unfinished];
      const { state, marks: earlier } = this.records.get(scope.key) ?? {};
      // The beginning of the wait for an event has made output final, which only its marks tell a replay.
      const kept = scope.operation.kind === "event" ? earlier : undefined;
      const marks = kept ?? (unfinished.length > 0 ? undefined : this.records.marksOf([]));
      this.records.put(scope.key, { output: parts, marks, state: { ...state, final } });
      if (unfinished.length > 0) this.#unfinishedRecords.add(scope.key);
    }
    this.failures.add(scope, error);
    this.#hasFailed ||= scope.operation.kind !== "call";
    this.#stopWriting(scope);
  }

  /** A `step` part would also make the unfinished output of another branch final. */
  mayCommit(scope: Scope): boolean {
    return scope.path.includes(this.#writer);
  }

  /** Sends the pending records with a `step` part, after the held output. `keys` are the records that the scope has written. */
  commit(scope: Scope, keys: string[]): number {
    const isSilent = scope.final.length + scope.unfinished.length + scope.held.length === 0;
    const isStep =
      scope.operation.kind === "step" || scope.operation.kind === "branch" || scope.operation.kind === "race";
    // The try may be about to fail, and the next must be able to take the failed step's output back.
    if (this.#hasFailed && isSilent && isStep) return this.save();
    for (const outer of scope.path) {
      for (const output of outer.held) this.outbox.add(output);
      for (const output of [...outer.unfinished, ...outer.held]) append(outer.final, output);
      [outer.unfinished, outer.held] = [[], []];
      if (outer.parent && !outer.parent.isReplaying && !outer.parent.hasDiscarded)
        this.records.marks.set(outer.parent.key, outer.key);
    }
    const around = scope.path.slice(0, -1).map(({ key }) => key);
    for (const key of this.#unfinishedRecords) this.records.put(key, { marks: this.records.marksOf([]) });
    for (const key of keys) this.records.put(key, { marks: this.records.marksOf(around) });
    this.#unfinishedRecords.clear();
    this.#hasFailed = false;
    this.#writer = this.root;
    return this.#send(true);
  }

  /** Sends the pending records, and makes no output final. */
  save(charged?: string): number {
    return this.#send(false, charged);
  }

  /** Withdraws all that is open inside a record. The server then ends those questions and children. */
  withdrawInside(key: string): void {
    for (const record of this.records.inside(key).filter(isOpen)) {
      this.records.put(record.key, { status: "withdrawn", ended_ms: this.now() });
      this.withdrawInside(record.key);
    }
  }

  // Divergence

  /** Flags the records directly inside a scope that the replay has not reached, and returns them. */
  leaveBehind(scope: Scope): StepRecord[] {
    const isLeft = (record: StepRecord): boolean =>
      !this.#reached.has(record.key) &&
      !record.left_behind &&
      !record.key.startsWith(STARTED) &&
      record.kind !== "message" &&
      (isFinished(record) || record.status === "waiting");
    return this.records
      .inside(scope.key)
      .filter(isLeft)
      .map(({ key }) => this.records.put(key, { left_behind: true }));
  }

  /** A scope that ends before its mark has dropped output which the stream does not have. */
  checkOutput(scope: Scope): void {
    this.#checkEffects(scope);
    if (scope.hasDropped) this.#checkMark(scope);
  }

  /** A handler that waits for something new before its mark would do so in every replay. */
  checkWaits(): void {
    for (const outer of new Set([...this.#waiting].flatMap(({ path }) => path))) this.#checkEffects(outer);
    for (const { wait, isRestored, path } of this.#waiting) {
      if (!isRestored && !wait?.isBackoff) path.forEach((outer) => this.#checkMark(outer));
    }
  }

  #checkEffects(scope: Scope): void {
    for (const namesakes of scope.namesakes.values()) namesakes.checkEffects();
  }

  #checkMark({ isReplaying, key }: Scope): void {
    if (!isReplaying) return;
    const mark = this.records.marks.get(key);
    throw new ReplayDiverged(
      `the replay did not reach ${mark}, which an earlier attempt reached. The handler took a different ` +
        "path this time. If the path depends on a changing value, such as the time or a model's response, " +
        "move the code that computes the value into a step",
    );
  }

  #namesakes(parent: Scope, { name, formerName }: Operation): Namesakes {
    const hasRecords = (name: string): boolean => this.records.withStem(`${parent.key}/${name}`).length > 0;
    let namesakes = parent.namesakes.get(name);
    if (!namesakes) {
      const stem = `${parent.key}/${formerName && hasRecords(formerName) && !hasRecords(name) ? formerName : name}`;
      namesakes = new Namesakes(stem, this.records.withStem(stem));
      parent.namesakes.set(name, namesakes);
    }
    return namesakes;
  }

  #restore(scope: Scope, record: StepRecord): void {
    const { status, state = {}, tries = 0 } = record;
    const goesOn = isFinished(record) || status === "waiting" || (status === "failed" && record.kind === "call");
    scope.isRestored = true;
    scope.isRecorded = goesOn;
    scope.tries = goesOn ? tries : tries + 1;
    if (status !== "pending") scope.began = record.began ?? 0;
    if (goesOn) scope.startedMs = record.started_ms ?? 0;
    if (goesOn) this.setOrder(scope, record.order);
    const formerIds = [...(state.former_ids ?? []), ...(!goesOn && record.question ? [record.question] : [])];
    if (formerIds.length > 0) scope.state.former_ids = formerIds;
    if (state.idempotency_key) scope.state.idempotency_key = state.idempotency_key;
    if (state.failures && isOpen(record)) scope.state.failures = state.failures;
  }

  #stopWriting(scope: Scope): void {
    if (this.#writer === scope) this.#writer = this.nearestOpen(scope.parent);
  }

  #placeOf(order: number): number {
    let [low, high] = [0, this.#ending.length];
    while (low < high) {
      const middle = (low + high) >> 1;
      if (Number(this.#ending[middle]?.order) < order) low = middle + 1;
      else high = middle;
    }
    return low;
  }

  #send(isStep: boolean, charged?: string): number {
    for (const record of this.#imported.splice(0)) this.outbox.addCommit(false, [record]);
    return this.outbox.addCommit(isStep, this.records.takePending(), this.logs.take(), charged);
  }
}
