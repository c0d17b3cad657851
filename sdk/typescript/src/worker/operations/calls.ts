// Implements `task.call`, which runs one child task, and `task.map`, which runs one child task for each input. The
// server stores a record for each child. When the handler runs again from the start (a replay), each call uses its
// record to find the existing child.
//
// With the `stream` option, a call also copies the child's live output to the parent's stream.
//
// Inside `task.race`, the branch that finishes first wins. A call in a race therefore does not return as soon as its
// child ends. `orderOutcome` first waits until it is certain that no other branch finished earlier.

import { pathOf } from "../../client/http/api.js";
import type { TaskFailed } from "../../client/errors.js";
import { inputIdentity } from "../../client/files/file-values.js";
import { TASK_OPTIONS, type TaskOptions } from "../../client/tasks/options.js";
import { ONLY_CALLS_STREAM, taskRequest } from "../../client/tasks/submission.js";
import { resolveTarget, isId, type Target } from "../../client/tasks/targets.js";
import { decodeOutput, type TaskType, TypeMismatch } from "../../client/typed/task-type.js";
import { asText, type Fields, type Json, type Part, type TaskView, textOf } from "../../client/values.js";
import { isConverted, textOfEndedCall } from "../../old-records/checkpoints.js";
import type { Attempt } from "../attempt/attempt.js";
import { checkNewOperation, checkRerun } from "../attempt/path-checks.js";
import { asRecorded } from "../replay/earlier-ids.js";
import { recordRejection } from "../attempt/rejections.js";
import { checkChildOptions } from "./child-options.js";
import { recordsNamed } from "./steps.js";
import { type ChildCreation, hasEnded } from "../attempt/children.js";
import { isBinding } from "../replay/call-records.js";
import { digest } from "../replay/digests.js";
import { checkedJson, decodeResult, encodeResult } from "../replay/encoding.js";
import { ChildFailed, libraryFatal, ReplayDiverged } from "../errors.js";
import type { Child } from "../attempt/outcomes.js";
import { isFailedChild, type RecordChanges, type RecordState, type StepRecord } from "../replay/records.js";
import { Relay } from "./relay.js";
import { orderOutcome } from "./race-waits.js";
import type { Operation, Scope } from "../replay/scope.js";

/** The server's default limit on the open children of one task. */
const MAP_LIMIT = 1_000;
/**
 * The size limit of one batch of `map` results. It keeps the batch small enough to store in one request. A batch can
 * exceed the limit by its last result, because results are added until the limit is reached.
 */
const PULL_CHARS = 128 * 1024;
/** The approximate size of a record without its result. */
const RECORD_CHARS = 600;

/** The options of a child task. */
export interface CallOptions extends TaskOptions {
  /**
   * A name that you choose for this call, such as "translate-title". A replay finds the existing child task by this
   * name, so the child is not created twice. If you omit `id`, the replay looks for a child with the same target and
   * input. If the input has changed, the replay stops.
   */
  id?: string;
  /**
   * If true, the child's output also appears live in the parent task's stream. If the child fails and the parent goes
   * on, the child's text is removed. Only `task.call` accepts this option.
   */
  stream?: boolean | undefined;
}

/** The options of `task.map`. */
export interface MapOptions extends Omit<CallOptions, "stream"> {
  /**
   * The maximum number of child tasks that this `task.map` call keeps open at once. At the limit, the next child is
   * submitted only after another child ends. The default is 1,000.
   */
  limit?: number;
}

/** The result of one child task of `map`. It contains either `output` or `error`. */
export type MapResult<Input = Json, Output = Json> = { index: number; input: Input } & (
  | { output: Output; error?: undefined }
  | { error: TaskFailed; output?: undefined }
);

function taskPart({ id, capability, status, is_private }: Child, isStreamed = false): Part {
  // Naming a child lets another owner read the child's stream, so only a streamed child is named to a buyer.
  if (is_private && !isStreamed) return { type: "task", id: digest(id), name: "private", status };
  return { type: "task", id, task_id: id, name: capability, status };
}

/** Whether a call's child has ended. A failed child counts too, because another try would find the same child. */
const hasCallEnded = (
  record: StepRecord | undefined,
): record is StepRecord & { status: "completed" | "caught" | "failed" } =>
  record !== undefined && (record.status === "completed" || isFailedChild(record));

/**
 * If a call's target is an agent id, returns a hash of the call's capability and agreement. The key of a call's record
 * contains neither value, so the key alone may not identify a call to that agent. A replay uses the hash to tell such
 * calls apart.
 * @internal
 */
export function variantOf(recordedAs: string, { capability, agreement_id }: TaskOptions): string | undefined {
  return isId(recordedAs) ? digest([capability, agreement_id]) : undefined;
}

function changedCallError(record: StepRecord | undefined, inputDigest: string, name: string): Error | undefined {
  if (!isBinding(record) || !record.digest || record.digest === inputDigest) return undefined;
  return new ReplayDiverged(
    `the call '${name}' differs from the call that an earlier attempt made with the same id. A replay must ` +
      "use the same target and input. Compute any changing value, such as a timestamp, in a step",
    name,
  );
}

/**
 * Builds the request that creates a child. The idempotency key makes the request safe to repeat. If the call was
 * withdrawn earlier (because it lost a race), the key gets a suffix, so that the server does not return the cancelled
 * child.
 */
function creationRequest(task: Fields, key: string, record: StepRecord | undefined): ChildCreation["request"] {
  const rejected = record?.state?.rejected;
  if (rejected?.key && record?.status !== "withdrawn")
    return { task: { ...task, key: rejected.key }, record: rejected.record };

  const suffix = record?.status === "withdrawn" && record.child ? `-${record.tries}` : "";
  // A new child can pick up the work of the call's earlier child. It does so if this task is a retry that inherited the
  // call unfinished (`pending`), or if the handler cancelled the call itself (`withdrawn`).
  const continues = record?.status === "pending" || record?.status === "withdrawn";
  return {
    task: { ...task, key: digest(key) + suffix },
    record: continues && !rejected ? record.number : undefined,
  };
}

// Returns the record fields that describe the outcome of a child that has ended.
async function outcomeFields({ api }: Attempt, child: Child, knownText?: string): Promise<RecordChanges> {
  if (child.status !== "completed") return { status: "caught", error: child.error };
  const { output } = child.output_omitted ? await api.request<TaskView>("GET", pathOf("tasks", child.id)) : child;
  const text = output === null ? (knownText ?? textOf((await api.turn(child.id)).parts)) : "";
  return { status: "completed", error: undefined, ...encodeResult("a child's result", text || output) };
}

async function createChild(attempt: Attempt, scope: Scope, request: ChildCreation["request"]): Promise<Child> {
  let created: Child | Error | undefined;
  const done = (outcome: Child | Error): void => {
    created = outcome;
    attempt.wake(scope);
  };
  const writeRunning = (): void => void attempt.replay.record(scope, { status: "running" });
  attempt.children.create({ request, recordKey: scope.key, writeRunning, done, isNeeded: () => !scope.isAborted });
  await attempt.wait(scope, {}, () => created);
  if (!(created instanceof Error)) return created as Child;

  recordRejection(attempt, scope, created, { key: String(request.task.key), record: request.record });
  throw created;
}

/**
 * Restores how much of the child's output an earlier attempt has copied to this task's stream. A retry is a new task
 * with its own stream, so it copies from the start.
 */
async function restoreRelay(attempt: Attempt, scope: Scope, task: Fields, record?: StepRecord): Promise<void> {
  scope.state.relayed = 0;
  if (record?.status !== "waiting" || !record.child || !record.attempt) return;
  const { relayed = 0, relayed_text, restart } = record.state ?? {};
  Object.assign(scope.state, { relayed, relayed_text, restart });
  // The `task` part introduces the child in the stream, and the parts copied from the child refer to it. It must
  // therefore come first in the call's recorded output.
  const capability = asText(task.capability ?? scope.label);
  await attempt.resumeWaiting(scope, record, taskPart({ id: record.child, capability, status: "pending" }));
}

async function awaitChildEnd(attempt: Attempt, scope: Scope, id: string, streams: boolean): Promise<Child> {
  const { outcomes } = attempt;
  outcomes.listen(`child:${id}`, () => attempt.wake(scope));
  attempt.children.watch();
  const relay = streams && !attempt.isCheck ? new Relay(attempt, scope, id) : undefined;

  try {
    await (relay?.follow() ?? attempt.wait(scope, { children: [id] }, () => outcomes.child(id)));
    await orderOutcome(attempt, scope, outcomes.timeOf(`child:${id}`));
    if (relay) await relay.drain();
  } finally {
    relay?.close();
  }

  return outcomes.child(id) as Child;
}

async function runCall(attempt: Attempt, scope: Scope, task: Fields, record: StepRecord | undefined): Promise<void> {
  const { outcomes, replay } = attempt;
  const isStreamed = Boolean(task.stream);
  if (isStreamed) await restoreRelay(attempt, scope, task, record);

  let id = record?.status === "waiting" ? record.child : undefined;
  if (!id) {
    const child = await createChild(attempt, scope, creationRequest(task, scope.key, record));
    id = child.id;
    await attempt.commitWaiting(scope, { child: id }, taskPart(child, isStreamed));
  }

  if (record?.status === "waiting" && isConverted(record)) {
    const child = await attempt.api.request<TaskView>("GET", pathOf("tasks", id));
    if (hasEnded(child)) outcomes.childEnded(child);
  }

  const child = await awaitChildEnd(attempt, scope, id, isStreamed);
  const text = textOfEndedCall(record);
  const end = await outcomeFields(attempt, child, text);
  if (end.status === "caught") {
    scope.buffered = [];
    replay.noteFailure(scope);
  }

  if (end.status === "caught" && scope.unfinished.length > 0) {
    // A commit would make the failed child's unfinished output permanent.
    const error = new ChildFailed(end.error);
    replay.recordFailure(scope, error, end, taskPart(child, isStreamed));
    await attempt.save(scope);
    throw error;
  }

  // A call that has ended before keeps its `order`.
  if (text === undefined) await attempt.finish(scope, end, taskPart(child, isStreamed));
  else replay.record(scope, { ...end, order: scope.order, ended_ms: scope.startedMs });
}

export function call(
  attempt: Attempt,
  callee: Target | TaskType,
  rawInput: unknown,
  { id: givenId, stream, ...rest }: CallOptions,
): Promise<unknown> {
  const { target, type, options, recordedAs } = resolveTarget(callee, rest);

  function operationFor({ id, input }: { id: string | undefined; input: unknown }): Operation & { digest: string } {
    const identity = inputIdentity(input, options.files);
    return {
      kind: "call",
      name: `call:${asText(id || `${recordedAs}:${digest(identity)}`)}`,
      label: asText(id || target),
      digest: digest([recordedAs, identity]),
      ...(!id && { variant: variantOf(recordedAs, options), childTarget: target }),
    };
  }

  const given = { id: givenId, input: checkedJson("a call's input", rawInput) };
  const recorded = asRecorded(attempt.task, given, (candidate) => {
    const { name, digest } = operationFor(candidate);
    return recordsNamed(attempt, name).some((record) => record.digest === digest);
  });

  const operation = operationFor(recorded);
  checkChildOptions(attempt, "call", rest);
  const request = taskRequest(target, recorded.input, options, Boolean(type));
  const task = { ...request, ...(stream && { stream: true }) };

  const output = attempt.operation(operation, async (scope, earlierRecord) => {
    const divergence = changedCallError(earlierRecord, operation.digest, operation.name.slice("call:".length));
    if (divergence) throw divergence;

    if (hasCallEnded(earlierRecord)) await attempt.replayOutput(scope, earlierRecord);
    else await runCall(attempt, scope, task, earlierRecord);
    const record = attempt.replay.records.get(scope.key) as StepRecord;
    if (record.status === "completed") return decodeResult(record);
    const error = new ChildFailed(record.error);
    attempt.replay.recordFailure(scope, error);
    throw error;
  });

  return type ? output.then((json) => decodeOutput(type, json)) : output;
}

const digestsOf = (target: string, inputs: unknown[], { files }: TaskOptions): string[] =>
  inputs.map((input) => digest([target, inputIdentity(input, files)]));

const mapName = (id: unknown, target: string, digests: string[]): string =>
  `map:${asText(id || `${target}:${digest(digests)}`)}`;

/**
 * Runs the children of one `task.map`. The handler gets their results in batches. Each wait for the next batch is an
 * operation, called a pull. Records are committed only during a pull, so the handler can write output and run other
 * operations between two results.
 */
class MapRun {
  readonly #attempt: Attempt;
  readonly #parent: Scope;
  readonly #key: string;
  readonly #digests: string[];
  /**
   * The state that every child's record stores. If the target is an agent id, it contains the hash from `variantOf`.
   */
  readonly #state: RecordState;
  /** The indexes of the inputs that have no child yet, in reverse order. */
  readonly #unstartedIndexes: number[] = [];
  /** The input index of each open child, by the child's id. */
  readonly #openChildren = new Map<string, number>();
  /** The input indexes that each pull yielded in an earlier attempt, by the number of the pull. */
  readonly #recordedPulls = new Map<number, number[]>();
  #lastRecordedPull = 0;
  #unfinishedCount = 0;
  readonly #creationResults: { index: number; outcome: Child | Error }[] = [];
  readonly #endedChildIds: string[] = [];
  #currentPull: Scope | undefined;
  /** Whether an earlier attempt has recorded a child of this map. */
  #hasRecordedChild = false;
  isClosed = false;

  constructor(
    attempt: Attempt,
    readonly target: string,
    readonly inputs: unknown[],
    readonly limit: number,
    readonly id: unknown,
    readonly taskOf: (input: unknown) => Fields,
    options: TaskOptions,
  ) {
    const variant = id ? undefined : variantOf(target, options);
    this.#state = variant === undefined ? {} : { variant };
    this.#attempt = attempt;
    this.#parent = attempt.scope();
    this.#digests = digestsOf(target, inputs, options);
    this.#key = attempt.replay.nextKey(this.#parent, mapName(id, target, this.#digests));
    inputs.forEach((_, index) => this.#restore(index));
    this.#unstartedIndexes.reverse();
  }

  record(index: number): StepRecord {
    return this.#attempt.replay.records.get(this.#keyOf(index)) as StepRecord;
  }

  /** Waits for more children to end, and returns the indexes of their inputs. */
  pull(pullNumber: number): Promise<number[]> {
    const name = `${this.#key.slice(this.#parent.key.length + 1)}/pull`;
    const operation = {
      name,
      pathLabel: asText(this.id || this.target),
      childTarget: this.id ? undefined : this.target,
    };

    const work = async (scope: Scope, record: StepRecord | undefined): Promise<number[]> => {
      // A pull has a record only if the server has refused to create a child. This try asks again.
      if (record && record.status !== "withdrawn")
        this.#attempt.replay.records.put(record.key, { status: "withdrawn" });

      if (pullNumber <= this.#lastRecordedPull) return this.#replay(scope, pullNumber);
      const checking = pullNumber === this.#lastRecordedPull + 1 ? this.#checkPath(scope, record) : undefined;
      if (checking) await checking;
      return this.#run(scope, pullNumber);
    };

    this.#attempt.throwIfEnded(this.#parent);
    return this.#attempt.operation(operation, work, this.#parent);
  }

  /** Checks the first child that this try is about to request. */
  #checkPath(scope: Scope, rejection: StepRecord | undefined): Promise<void> | undefined {
    if (!rejection && !this.#hasRecordedChild) return checkNewOperation(this.#attempt, scope, this.#keyOf(0));
    const index = this.#unstartedIndexes.at(-1);
    const rerun = index === undefined ? undefined : this.#attempt.replay.records.get(this.#keyOf(index));
    return rerun && checkRerun(this.#attempt, scope, rerun);
  }

  #keyOf(index: number): string {
    return `${this.#key}/call:${index}#1`;
  }

  #restore(index: number): void {
    const record = this.#attempt.replay.reach(this.#parent, this.#keyOf(index));
    this.#hasRecordedChild ||= record !== undefined;
    const error = changedCallError(record, this.#digests[index] ?? "", asText(this.id));
    if (error) this.#attempt.stop(error);
    if (isBinding(record) && record.state?.variant && record.state.variant !== this.#state.variant) this.#diverge();
    const pull = record?.state?.pull ?? 0;
    if (hasCallEnded(record)) {
      const indexes = this.#recordedPulls.get(pull) ?? [];
      indexes.push(index);
      this.#recordedPulls.set(pull, indexes);
      this.#lastRecordedPull = Math.max(this.#lastRecordedPull, pull);
    } else if (record?.status === "waiting" && record.child) {
      this.#unfinishedCount += 1;
      this.#watch(index, record.child);
    } else {
      this.#unstartedIndexes.push(index);
    }
  }

  #diverge(): never {
    const error = new ReplayDiverged(
      `the map() calls to ${this.target} started in a different order than in an earlier attempt: give each call ` +
        "an id",
      this.target,
    );
    this.#attempt.failWith(error);
    throw error;
  }

  #watch(index: number, child: string): void {
    this.#openChildren.set(child, index);
    this.#attempt.children.watch();
    this.#attempt.outcomes.listen(`child:${child}`, () => {
      this.#endedChildIds.push(child);
      this.#wake();
    });
  }

  #wake(): void {
    if (this.#currentPull) this.#attempt.wake(this.#currentPull);
  }

  /** Repeats a pull that an earlier attempt has finished, and returns the same indexes in the same order. */
  async #replay(scope: Scope, pullNumber: number): Promise<number[]> {
    const orderOf = (index: number): number => this.record(index).order ?? 0;
    const indexes = (this.#recordedPulls.get(pullNumber) ?? []).sort((a, b) => orderOf(a) - orderOf(b));
    const records = indexes.map((index) => this.record(index));
    // `marks` is set on a record once the record's output is permanently in the task's stream. Records without `marks`
    // must write their output again.
    const unwritten = records.filter(({ marks }) => !marks);
    this.#attempt.replay.setOrder(scope, records.at(-1)?.order);

    const lastRecord = records.at(-1);
    if (lastRecord) scope.participant?.restore(lastRecord);

    scope.final = records.flatMap(({ marks, output = [] }) => (marks ? output : []));
    scope.buffered = unwritten.flatMap(({ output = [] }) => output);
    if (unwritten.length > 0) await this.#attempt.commit(scope, () => unwritten.map(({ key }) => key));
    return indexes;
  }

  async #run(scope: Scope, pullNumber: number): Promise<number[]> {
    this.#currentPull = scope;
    // `isRestored` tells the replay that an operation is not new. Set it if children are already open, because this
    // pull then only continues to wait for them.
    scope.isRestored = this.#openChildren.size > 0;
    for (;;) {
      this.#createMore();
      const children = { [Symbol.iterator]: () => this.#openChildren.keys() };
      await this.#attempt.wait(
        scope,
        { children },
        () => this.#creationResults.length + this.#endedChildIds.length > 0,
      );
      if (this.#creationResults.length > 0) await this.#commitCreated(scope);
      if (this.#endedChildIds.length > 0) return this.#commitEnded(scope, pullNumber);
    }
  }

  #createMore(): void {
    for (; this.#unfinishedCount < this.limit; this.#unfinishedCount += 1) {
      const index = this.#unstartedIndexes.pop();
      if (index === undefined) return;
      const key = this.#keyOf(index);
      const task = this.taskOf(this.inputs[index]);
      const done = (outcome: Child | Error): void => {
        this.#creationResults.push({ index, outcome });
        this.#wake();
      };
      const isNeeded = (): boolean => !this.isClosed && !this.#parent.isAborted;

      const request = creationRequest(task, key, this.#attempt.replay.records.get(key));
      const writeRunning = (): void => this.#writeRunning(index);
      this.#attempt.children.create({ request, recordKey: key, writeRunning, done, isNeeded });
    }
  }

  #writeRunning(index: number): void {
    this.#attempt.replay.put(this.#parent, this.#keyOf(index), {
      kind: "call",
      name: `${asText(this.id || this.target)}[${index}]`,
      digest: this.#digests[index],
      status: "running",
      state: this.#state,
    });
  }

  async #commitCreated(scope: Scope): Promise<void> {
    const { replay } = this.#attempt;
    const created = this.#creationResults.splice(0);
    const children = created.flatMap(({ index, outcome }) =>
      outcome instanceof Error ? [] : [{ index, child: outcome }],
    );

    const write = ({ index, child }: (typeof children)[number]): string => {
      const { key, status, tries = 0 } = this.record(index);
      const fields = { child: child.id, tries: status === "running" ? tries : tries + 1, started_ms: replay.now() };

      scope.buffered.push(taskPart(child));
      this.#watch(index, child.id);
      return replay.put(this.#parent, key, { ...fields, status: "waiting", state: this.#state }).key;
    };

    if (children.length > 0) await this.#attempt.commit(scope, () => children.map(write));

    for (const { outcome } of created) {
      if (!(outcome instanceof Error)) continue;
      const name = asText(this.id || this.target);
      recordRejection(this.#attempt, scope, outcome, {}, { kind: "call", name });
      throw outcome;
    }
  }

  #orderFirstEnd(scope: Scope): Promise<void> {
    const timeOf = (child = ""): number => this.#attempt.outcomes.timeOf(`child:${child}`);
    this.#endedChildIds.sort((a, b) => timeOf(a) - timeOf(b));
    return orderOutcome(this.#attempt, scope, timeOf(this.#endedChildIds[0]));
  }

  async #commitEnded(scope: Scope, pull: number): Promise<number[]> {
    const { replay, outcomes } = this.#attempt;
    const ends: { index: number; child: Child; end: RecordChanges }[] = [];
    const { participant } = scope;
    if (participant) await this.#orderFirstEnd(scope);

    let chars = 0;
    while (this.#endedChildIds.length > 0 && chars < PULL_CHARS) {
      // In a race, a pull yields only one result, because another branch may have finished after this child but before
      // the next one.
      if (participant && ends.length > 0) break;

      const child = outcomes.child(this.#endedChildIds.shift() ?? "") as Child;
      const end = await outcomeFields(this.#attempt, child);
      ends.push({ index: this.#openChildren.get(child.id) ?? 0, child, end });
      this.#openChildren.delete(child.id);
      chars += RECORD_CHARS + JSON.stringify(end).length;
    }

    this.#unfinishedCount -= ends.length;
    this.#createMore();

    const write = ({ index, child, end }: (typeof ends)[number]): string => {
      const endFields = replay.endFields();
      scope.buffered.push(taskPart(child));
      replay.setOrder(scope, endFields.order);

      const state = {
        ...this.#state,
        ...end.state,
        pull,
        ...(participant && { at: participant.position(replay.now()).time }),
      };

      const changes = { ...end, ...endFields, output: [taskPart(child)], state };
      return replay.put(this.#parent, this.#keyOf(index), changes).key;
    };

    await this.#attempt.commit(scope, () => ends.map(write));
    return ends.map(({ index }) => index);
  }
}

async function decodeTypedResult(type: TaskType, json: unknown): Promise<{ output: unknown } | { error: TaskFailed }> {
  try {
    return { output: await decodeOutput(type, json) };
  } catch (error) {
    if (error instanceof TypeMismatch) return { error };
    throw error;
  }
}

export async function* map(
  attempt: Attempt,
  callee: Target | TaskType,
  rawInput: Iterable<unknown>,
  { id: givenId, limit = MAP_LIMIT, stream, ...rest }: MapOptions & CallOptions,
): AsyncGenerator<MapResult, void> {
  if (stream) throw libraryFatal(ONLY_CALLS_STREAM);
  const { target, type, options, recordedAs } = resolveTarget(callee, rest);
  if (typeof limit !== "number" || !(limit >= 1)) {
    throw libraryFatal("the `limit` of task.map() must be a number that is 1 or more");
  }

  const inputs = [...rawInput];
  const given = { id: givenId, inputs: inputs.map((input) => checkedJson("a call's input", input)) };
  const recorded = asRecorded(attempt.task, given, (candidate) => {
    const digests = digestsOf(recordedAs, candidate.inputs, options);
    const name = mapName(candidate.id, recordedAs, digests);
    // A map with an id has the same name for all inputs, so every recorded child must have the candidate's digest.
    const records = digests.map((_, index) => recordsNamed(attempt, `${name}#1/call:${index}`)[0]);
    return records.some(Boolean) && records.every((record, index) => !record || record.digest === digests[index]);
  });

  checkChildOptions(attempt, "map", rest);
  // A recorded map may have an unknown option, for which the server would reject its remaining children.
  const knownOptions = Object.fromEntries(Object.entries(options).filter(([name]) => TASK_OPTIONS.includes(name)));
  const taskOf = (input: unknown): Fields => taskRequest(target, input, knownOptions, Boolean(type));
  const mapRun = new MapRun(attempt, recordedAs, recorded.inputs, limit, recorded.id, taskOf, options);

  try {
    let remaining = inputs.length;
    for (let pull = 1; remaining > 0; pull += 1) {
      for (const index of await mapRun.pull(pull)) {
        const record = mapRun.record(index);
        const end =
          record.status === "completed" ? { output: decodeResult(record) } : { error: new ChildFailed(record.error) };
        remaining -= 1;
        const result = type && !end.error ? await decodeTypedResult(type, end.output) : end;
        yield { index, input: inputs[index], ...result };
      }
    }
  } finally {
    mapRun.isClosed = true;
  }
}
