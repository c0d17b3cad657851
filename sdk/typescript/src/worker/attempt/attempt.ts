// An attempt is one run of a task's handler. It starts when the server assigns the task to this worker (the claim). It
// lasts until the task ends, or until the worker gives the task back (releases it). This class holds the state that is
// shared by the handler's operations, such as steps, calls and sleeps. It also sends their output to the server.
// If the worker keeps the task while it is parked (see `keeping.ts`), one `Attempt` spans several claims.
//
// The server stores the outcome of each operation in a record. If the task is interrupted, a new attempt runs the
// handler from the start and reuses the recorded outcomes. This is called a replay. While an operation runs, its state
// in memory is called its scope.
//
// A new attempt removes unfinished output from the task's stream. An operation protects its output from this by sending
// its changed records together with a marker (the `step` part). This is called a commit. All output before the marker
// is final, and is never removed.

import { AsyncLocalStorage } from "node:async_hooks";
import { setImmediate as nextTurn } from "node:timers/promises";
import { type Api, pathOf } from "../../client/http/api.js";
import { MusterError } from "../../client/errors.js";
import { runningHandler } from "../../client/files/transfers.js";
import type { Fields, Part, TaskView } from "../../client/values.js";
import { Children } from "./children.js";
import { now, serverOffsetMs } from "./clock.js";
import { checkedName } from "../replay/encoding.js";
import { awaitedLater, Interrupted, libraryFatal, ReplayDiverged } from "../errors.js";
import { earlierIdsOf } from "../replay/earlier-ids.js";
import { Inboxes } from "../replay/event-queues.js";
import { foreignRecordError } from "../replay/foreign-records.js";
import { Keeping } from "./keeping.js";
import { Notifier } from "../notifier.js";
import type { Output } from "../replay/outbox.js";
import { type AgentEvent, Outcomes } from "./outcomes.js";
import { isFinished, type RecordChanges, type StepRecord } from "../replay/records.js";
import { Replay } from "../replay/replay.js";
import type { Operation, Scope, Wait } from "../replay/scope.js";
import { noteAcknowledgement, noteRequest, type Seen } from "../replay/testimony.js";
import { reasonOfStatus, type StopReason } from "./stop-reason.js";
import { awaitNewAttempt, checkNewOperation, checkRerun, goOn } from "./path-checks.js";
import { recordRejection, replayRejection } from "./rejections.js";
import { StopReports } from "./stop-reports.js";
import { UnstoppedSteps } from "./unstopped-steps.js";
import { isMismatch, outputNotReplayed } from "../stops.js";
import { type Action, type Claim, withStepName, type Transport, type UsageResponse } from "./transport.js";

/** A handler that writes without pausing yields to the event loop at this interval. */
const YIELD_AFTER_MS = 10;
/**
 * How long a step waits for another step of the same name to start. A replay normally matches steps to their records by
 * name and start order. But if a step's arguments do not fit its record, the steps may be starting in a different order
 * this time, so the step waits. If another one starts, the steps are matched by their arguments instead. After
 * `SAME_NAME_WAITS_MAX` of these waits have timed out, the attempt's later steps do not wait.
 */
const SAME_NAME_WAIT_MS = 1_000;
const SAME_NAME_WAITS_MAX = 2;
/** A step that has run this long is recorded before it ends, so that people can see its progress. */
const LONG_STEP_MS = 2_000;
/** A handler that has had nothing to send for this long may hang. */
const NO_PROGRESS_MS = 3_600_000;
/**
 * The server checks the task's budgets when it grants a claim. For this long after the claim, the handler's first steps
 * need no budget check of their own.
 */
const CLAIM_BUDGET_CHECK_MS = 20;
/** The server keeps this many warnings of each code. */
const WARNINGS_PER_CODE_MAX = 3;

/** The server has each code's text. */
export type WarningCode =
  | "answer_truncated"
  | "background_error"
  | "child_blocked"
  | "history_shortened"
  | "message_unread"
  | "no_progress"
  | "step_input_changed"
  | "summary_unusable"
  | "usage_missing";

/**
 * Tells which attempt and scope the calling code runs in. A step can be tried several times, and `generation` tells
 * which of those tries the code belongs to.
 */
interface HandlerContext {
  attempt: Attempt;
  scope: Scope;
  generation: number;
}

/**
 * @internal This export is omitted from the declaration files. Its type comes from Node, and those files must also
 * compile in projects that do not have Node's types.
 */
export const currentContext = new AsyncLocalStorage<HandlerContext>();

runningHandler.taskId = () => currentContext.getStore()?.attempt.task.id;

/** Adds a line to the log of the task whose handler is running. Outside a handler, it does nothing. */
export function logToTask(level: string, message: () => string): void {
  const { attempt, scope } = currentContext.getStore() ?? {};
  if (attempt && !attempt.hasEnded) attempt.replay.logs.add(attempt.replay.nearestOpen(scope), level, message(), now());
}

/** Prints a line to the worker's log, without adding it to the log of the current task. See also `Attempt.warn`. */
export const warn = (text: string): void => currentContext.exit(() => console.warn(text));

export class Attempt {
  task!: TaskView;
  claim!: { task_id: string; attempt: number };
  readonly conversation: string | null;
  readonly keySeed: string;
  hasEarlierOutput = false;
  hasBudget = false;
  /** The meters to which the application has added with `task.use`, once for each call. */
  readonly ownReports: string[] = [];
  /** What an adapter does after each such call. */
  afterOwnReport?: (attempt: Attempt) => Promise<unknown>;
  /** True if a different worker ran the task's previous attempt, or the conversation's previous turn. */
  readonly hasMoved: boolean;
  /**
   * The latest data that this attempt knows the server has stored. After a database failover, the server checks that
   * this data still exists.
   */
  seen: Seen = {};
  readonly outcomes: Outcomes;
  readonly children = new Children(this);
  readonly keeping = new Keeping(this);
  readonly stopReports = new StopReports(this);
  readonly unstoppedSteps = new UnstoppedSteps(this);
  // The queues of external events for `task.receive`, one for each event name.
  readonly inboxes = new Inboxes();
  /** The question ids that this task has already used. */
  readonly questionIds = new Set<string | undefined>();
  /** The numeric suffix of the newest question id, for each question name. */
  readonly lastSuffixes = new Map<string, number>();
  /** The ids of the steering messages (which users send to a running task) that the handler has already consumed. */
  readonly messageIds = new Set<string | undefined>();
  /** Whether the handler has run an AI agent that reads steering messages. */
  hasSteeredAgent = false;
  /** Whether the handler has passed a function that checks those messages. */
  hasSteeringCheck = false;
  /** True if the task's end user was chosen by another owner's agent that `takes_work_from` does not list. */
  readonly hasUntrustedUser: boolean;
  /** The application's own handler function, which tells the AI SDK adapter what variables belong to this attempt. */
  handler: unknown;
  /** The values that `task.keep` has saved for later turns of the conversation, by name. */
  readonly states = new Map<string, unknown>();
  /** Wakes the supervisor, blocked writers and message listeners. Operations are woken individually with `wake`. */
  readonly changed = new Notifier();
  readonly #controller = new AbortController();
  readonly signal: AbortSignal = this.#controller.signal;
  /** True in `muster-agents check`, which only tests a replay and must not change anything on the server. */
  readonly isCheck: boolean = false;
  replay: Replay;
  sentAt = performance.now();
  /** Unlike `sentAt`, this ignores the requests that only renew the claim. */
  #progressAt = performance.now();
  hasEnded = false;
  stopReason: StopReason | null = null;
  isHandlerRunning = false;
  /** True if the worker is shutting down. The task is then released before its next step. */
  isDraining = false;
  /** When the handler's timeout passes, as a time of `performance.now()`. */
  timesOutAt = Infinity;
  /** The timeout or uncaught exception that made this attempt fail. */
  failure: Error | undefined;
  /** Runs a step's function inside the worker's middleware. */
  wrapStep: ((name: string, work: () => unknown) => unknown) | undefined;
  /** True once the handler has thrown. Its parallel branches then cannot start new operations. */
  isFailing = false;
  /** An error that fails the task even if the handler catches it. */
  fatalError: Error | undefined;
  /** True if the response to the last usage report said that a budget is spent. */
  isBudgetSpent = false;
  /**
   * Retrying a task creates a new task, which gets a copy of the original task's records. A record's `order` is 1 for
   * the first operation that ended, 2 for the second, and so on. This field is the highest `order` among the copied
   * records.
   */
  lastInheritedOrder = 0;
  /** How long the task is to sleep, if `parkFor` has interrupted the handler. */
  sleepMs: number | undefined;
  readonly #budgetCheckedUntil: number;
  readonly #isReplay: boolean;
  #unloadedClaim: Claim | undefined;
  #serverOffsetMs = 0;
  /** How many requests that need the claim are in flight. */
  #claimedRequests = 0;
  #isLost = false;
  #wasRequestRejected = false;
  #yieldedAt = 0;
  #isStartDeterministic = false;
  #sameNameWaits = 0;
  /** The subjects of the warnings that this attempt has reported, by code. */
  readonly #warnedSubjects = new Map<WarningCode, Set<string | undefined>>();
  /** Resolves once the server has answered for all reported warnings. */
  #sendingWarnings: Promise<void> | undefined;
  readonly #wakers = new Map<Scope, () => void>();
  /** The operations that wait for the server to store their commit, ordered by commit number. */
  readonly #committing: { commitNumber: number; scope: Scope }[] = [];
  /** The operations that cannot commit yet, because another branch has unfinished output in the stream. */
  readonly #blockedFromCommit = new Set<Scope>();
  readonly #stepControllers = new Map<Scope, AbortController>();

  constructor(
    public transport: Transport,
    claim: Claim,
  ) {
    this.replay = new Replay({}, 1, () => now() + this.#serverOffsetMs);
    this.takeClaim(claim);
    this.conversation = claim.conversation ?? null;
    this.keySeed = claim.key_seed;
    this.hasMoved = claim.moved ?? false;
    this.hasUntrustedUser = claim.has_untrusted_user ?? false;
    this.#budgetCheckedUntil = claim.has_room ? performance.now() + CLAIM_BUDGET_CHECK_MS : 0;
    this.#isReplay = claim.attempt > 1 || Boolean(claim.records);
    this.outcomes = new Outcomes(this);
    this.#unloadedClaim = claim;
  }

  get api(): Api {
    return this.transport.api;
  }

  /** Whether this worker no longer holds the task's claim, although the attempt has not given the claim back. */
  get isLost(): boolean {
    return this.#isLost;
  }

  /** Whether the handler or one of its operations has yet to return. */
  get isRunningCode(): boolean {
    return this.isHandlerRunning || this.replay.root.open.size > 0;
  }

  /** Whether the server has everything, and has answered every request that needs the claim. */
  get isSettled(): boolean {
    return this.#claimedRequests === 0 && this.replay.outbox.isFlushed && !this.replay.records.hasPending;
  }

  /** Whether an operation waits for another branch to commit its output. */
  get hasBlockedCommits(): boolean {
    return this.#blockedFromCommit.size > 0;
  }

  /** Whether a step has to check the budget with the server before it starts. */
  get checksBudget(): boolean {
    // `lastOrder` counts the operations that have ended, so 0 means that the handler has only just started.
    const isCoveredByClaim = this.replay.records.lastOrder === 0 && performance.now() < this.#budgetCheckedUntil;
    return (this.hasBudget && !isCoveredByClaim) || this.isBudgetSpent;
  }

  /** Takes the attempt's first claim, or the next claim of a kept task. */
  takeClaim({ task, attempt, last_seq, check_budget = false }: Claim): void {
    this.task = task;
    this.claim = { task_id: task.id, attempt };
    this.seen = {};
    this.hasEarlierOutput = last_seq > 0;
    this.hasBudget = check_budget;
    this.replay.attempt = attempt;
    this.#progressAt = performance.now();
    this.#serverOffsetMs = serverOffsetMs((task as { updated_at?: string }).updated_at, this.transport.clockLeadMs);
  }

  /** Loads the task's step records, including the pages that did not fit into the claim. */
  async load(): Promise<void> {
    const { records: first, checkpoint } = this.#unloadedClaim ?? {};
    this.#unloadedClaim = undefined;
    const records = first ? await this.outcomes.readRecords(first) : [];
    const error = foreignRecordError(records);
    if (error) return this.failWith(error);

    const [workId] = earlierIdsOf(this.task);
    const saved = { records, checkpoint: checkpoint?.state };
    this.replay = new Replay(saved, this.replay.attempt, this.replay.now, workId ? [this.task.id, workId] : undefined);
    this.inboxes.restore(this.replay.records);
    for (const { question, state, attempt, order } of this.replay.records.all()) {
      // If this task is a retry, it has copies of the original task's records. In those copies, `attempt` is 0.
      if (!attempt) this.lastInheritedOrder = Math.max(this.lastInheritedOrder, order ?? 0);
      for (const id of [question, ...(state?.former_ids ?? [])]) this.questionIds.add(id);
      this.messageIds.add(state?.message);
    }
  }

  onEvent(event: string, payload: AgentEvent): void {
    this.outcomes.onEvent(event, payload);
  }

  /** Ends the attempt. From now on, the task's methods throw `Interrupted`. */
  end(): void {
    this.hasEnded = true;
    this.wakeEverything();
  }

  /**
   * Aborts the handler, after which the supervisor releases the task. Pass `isLost` if this worker has already lost its
   * claim, so that there is nothing to release.
   */
  interrupt(reason: StopReason, { isLost = false } = {}): void {
    this.#isLost ||= isLost;
    const wasRunning = !this.hasEnded;
    if (wasRunning && reason === "shutdown") this.replay.stopRaceClocks();
    this.end();
    if (!wasRunning) return;
    this.stopReason = reason;
    // Abort inside the handler's async context, so that an exception in an abort listener is attributed to the handler.
    const abortReason = new Interrupted();
    this.stopReports.abortReasons.add(abortReason);
    this.runIn(this.replay.root, () => this.#controller.abort(abortReason));
  }

  /**
   * Interrupts the handler and parks the task, which means that the worker releases the task while it sleeps. The task
   * wakes after `ms`, and not earlier, even if one of its operations could continue.
   */
  parkFor(ms: number): void {
    this.sleepMs = ms;
    this.interrupt("parked");
  }

  reportUsage(report: Fields): Promise<UsageResponse> {
    return this.api.request("POST", `${pathOf("tasks", this.task.id)}/usage`, report);
  }

  throwIfEnded(scope?: Scope): void {
    if (this.hasEnded || scope?.isAborted) throw new Interrupted();
  }

  /**
   * Returns the scope in which the caller runs. Throws `Interrupted` if the scope has been aborted, or if the caller
   * belongs to an abandoned try of a step.
   */
  scope(): Scope {
    const context = currentContext.getStore();
    const ownContext = context?.attempt === this ? context : undefined;
    this.throwIfEnded(ownContext?.scope);
    if (ownContext && ownContext.generation !== ownContext.scope.generation) throw new Interrupted();
    return this.replay.nearestOpen(ownContext?.scope);
  }

  /** Runs the handler, or one try of a step's function. */
  runIn<T>(scope: Scope, work: () => T): T {
    this.#markStartDeterministic();
    return currentContext.run({ attempt: this, scope, generation: scope.generation }, work);
  }

  /**
   * Runs `work` as a new operation. The method opens a scope, finds the record that an earlier attempt stored for the
   * operation (if any), and passes both to `work`. Before returning, it waits for the operations that must end first,
   * so that operations end in the same order in every attempt.
   */
  async operation<T>(
    operation: Operation,
    work: (scope: Scope, record: StepRecord | undefined) => Promise<T>,
    within?: Scope,
  ): Promise<T> {
    if (this.keeping.isFrozen) await this.keeping.untilThawed();
    const { replay } = this;
    const parent = within ?? this.scope();
    checkedName(operation.name);
    if (this.isFailing && parent === replay.root) throw new Interrupted();

    const isStartDeterministic = this.#isStartDeterministic;
    const scope = replay.enter(parent, operation, isStartDeterministic);
    this.#markStartDeterministic();
    this.changed.notify();

    try {
      const needsNewAttempt = goOn(this, parent, scope.pathId);
      // `false` says that the operation has not yet waited for other steps of the same name. See `#matchRecordLater`.
      const isMatched = replay.matchRecord(scope, false);
      // Yield here, so that all branches that start together are registered before any of them writes output or ends.
      await Promise.resolve();
      if (!isMatched) await this.#matchRecordLater(scope, isStartDeterministic);
      this.throwIfEnded(scope);

      const record = replay.records.get(scope.key);
      scope.isHeld = !record;
      if (needsNewAttempt) await this.#waitForParking(scope);
      if (parent.failuresCommit > replay.outbox.storedCommits) await this.#untilStored(scope, parent.failuresCommit);

      const isNew = !record && operation.kind !== undefined && operation.kind !== "branch";
      const checking = isNew ? checkNewOperation(this, scope) : record && checkRerun(this, scope, record);
      if (checking) await checking;
      const isQuestion = operation.kind === "question" || operation.kind === "approval";
      // A question that other code has withdrawn is asked anew.
      if (isQuestion && record?.status === "withdrawn") parent.hasNewOperation = true;
      const needsReplay = isQuestion && replay.written.checkQuestion(scope, record, replay.unrepeatableSteps);
      if (!isQuestion && isFinished(record)) replay.written.checkSeen(scope, record);
      if (replay.mayRestart && !isFinished(record) && !this.isCheck) await this.#waitForParking(scope);
      // The worker keeps the task for a step of another branch, and drops it once that step has ended.
      if (needsReplay) await this.wait(scope, {}, () => false);
      scope.isHeld = false;

      replayRejection(this, scope, record);
      return await work(scope, record);
    } catch (error) {
      if (error instanceof ReplayDiverged) error.step ||= scope.label;
      if (isMismatch(error)) this.failWith(error);
      // The handler can see this error, so a replay must throw it too.
      const isUnrecorded = operation.kind !== undefined && scope.key !== "" && !scope.isRecorded;
      if (isUnrecorded && !this.hasEnded && !scope.isAborted && !(error instanceof Interrupted)) {
        recordRejection(this, scope, error);
      }
      throw error;
    } finally {
      while (!this.hasEnded && !replay.mayLeave(scope)) await this.#untilWoken(scope);
      replay.leave(scope);
      this.#stepControllers.delete(scope);
      this.#markStartDeterministic();
      this.#afterLeaving();
    }
  }

  /**
   * Notifies operations that they have been aborted: it fires their abort signals and wakes them. An operation is
   * aborted when it loses a race, or when the enclosing step abandons its current try.
   */
  signalAborted(scopes: Scope[], reason: Error = new Interrupted()): void {
    this.stopReports.abortReasons.add(reason);
    for (const scope of scopes) {
      this.#stepControllers.get(scope)?.abort(reason);
      this.#stepControllers.delete(scope);
      // An aborted `task.receive` must give back any event that it has taken. Requeue the event now, so that the commit
      // of the race's winner also stores this change.
      if (scope.operation.kind === "event") this.wakeAll(this.inboxes.withdraw(scope, this.replay.records));
    }
    this.wakeAll(scopes);
    this.#afterLeaving();
  }

  signalOf(scope: Scope): AbortSignal {
    const controller = this.#stepControllers.get(scope) ?? new AbortController();
    this.#stepControllers.set(scope, controller);
    scope.hasTakenSignal = true;
    return AbortSignal.any([this.signal, controller.signal]);
  }

  /** Waits until `wake` is called for the scope and the condition holds. */
  async until(scope: Scope, condition: () => unknown): Promise<void> {
    this.throwIfEnded(scope);
    while (this.keeping.isFrozen || !condition()) {
      await this.#untilWoken(scope);
      this.throwIfEnded(scope);
    }
  }

  wake(scope: Scope): void {
    this.wakeAll([scope]);
  }

  wakeAll(scopes: Scope[]): void {
    for (const scope of scopes) {
      this.#wakers.get(scope)?.();
      this.#wakers.delete(scope);
    }
  }

  wakeEverything(): void {
    this.wakeAll([...this.#wakers.keys()]);
    this.changed.notify();
  }

  /** Like `until`, but marks the operation as waiting, which allows the supervisor to park the task. */
  async wait(scope: Scope, wait: Wait, condition: () => unknown): Promise<void> {
    if (condition()) return;

    this.replay.setWait(scope, wait);
    // `participant` is set if the operation is in `task.race`, where concurrent branches compete to finish first.
    const { participant } = scope;

    // A call asks the server to create a child task. In a replay, that child may exist from an earlier attempt, and may
    // even have ended. Only the server's response reveals this. Until the response arrives, the race must therefore
    // treat the call as possibly ended.
    const isCall = this.#isReplay && participant?.kind === "call";
    if (participant) participant.mayHaveEnded = () => condition() || (isCall && this.children.isSending);
    this.changed.notify();

    await this.until(scope, condition);
    if (participant) participant.mayHaveEnded = undefined;
    this.replay.setWait(scope, undefined);
    this.changed.notify();
  }

  /** Waits until the task has been parked. The promise resolves only if the worker has kept the task. */
  waitForNewClaim(scope: Scope, until = this.replay.now()): Promise<void> {
    const { thawCount } = this.keeping;
    return this.wait(
      scope,
      { until, isBackoff: true, needsNewAttempt: true },
      () => this.keeping.thawCount > thawCount,
    );
  }

  /**
   * Writes output to the task's stream. A programming mistake throws synchronously, because callers often do not await
   * a write and would miss a rejection. A write after the attempt has ended returns a rejected promise instead, because
   * an exception could crash the callback that is writing.
   */
  write(output: Output): Promise<void> {
    let scope: Scope;
    try {
      scope = currentContext.getStore()?.attempt === this ? this.scope() : this.#scopeOfOutsideWrite();
    } catch (error) {
      return awaitedLater(Promise.reject(error as Error));
    }

    const needsNewAttempt = goOn(this, scope, "write");
    scope.recordedPath?.pay("write");
    this.replay.write(scope, output);
    this.replay.written.noteWrite(scope, output);
    if (needsNewAttempt) return awaitedLater(awaitNewAttempt(this, scope).then(() => this.#sendBuffered(scope)));
    this.sendOutbox();

    if (this.replay.outbox.isFull) return this.changed.until(() => this.hasEnded || !this.replay.outbox.isFull);
    if (performance.now() - this.#yieldedAt < YIELD_AFTER_MS) return Promise.resolve();

    // Yield to the event loop. Otherwise a handler that awaits nothing but writes would block all I/O on the worker's
    // socket.
    this.#yieldedAt = performance.now();
    return nextTurn().then(() => this.#markStartDeterministic());
  }

  /**
   * Calls `write`, which changes records and returns their keys. Resolves once the server has stored those records
   * together with a `step` part.
   */
  async commit(scope: Scope, write: () => string[]): Promise<void> {
    if (!this.replay.mayCommit(scope)) {
      this.#blockedFromCommit.add(scope);
      // This scope must wait until another branch has committed its unfinished output. That branch may in turn be
      // waiting for this scope, because a replay makes operations end in their recorded order. To prevent a deadlock,
      // take this scope out of that order.
      this.replay.setOrder(scope, undefined);
      this.#afterLeaving();
      await this.until(scope, () => {
        if (this.replay.mayCommit(scope)) return true;
        this.#blockedFromCommit.add(scope);
        return false;
      });
    }

    this.throwIfEnded(scope);
    const commitNumber = this.replay.commit(scope, write());
    this.#wakeBlocked();
    await this.#untilStored(scope, commitNumber);
  }

  /** Stores the operation's record with the status `waiting`. The optional `part` is written in the same commit. */
  commitWaiting(scope: Scope, changes: RecordChanges, part?: Part): Promise<void> {
    if (part) scope.buffered.push(part);
    return this.commit(scope, () => [this.replay.record(scope, { ...changes, status: "waiting" }).key]);
  }

  /** Continues a wait that an earlier attempt began with this part. A restart of the stream has removed the part. */
  async resumeWaiting(scope: Scope, record: StepRecord, part: Part): Promise<void> {
    // A record that was converted from a checkpoint has never had `marks`.
    if (record.marks || this.replay.records.formatAt(record.key) === 0) scope.final = [part];
    else await this.commitWaiting(scope, {}, part);
  }

  /** Stores the record of an operation that has ended. The optional `part` is written in the same commit. */
  finish(scope: Scope, changes: RecordChanges, part?: Part): Promise<void> {
    if (part) scope.buffered.push(part);
    return this.commit(scope, () => [this.replay.finish(scope, changes).key]);
  }

  /**
   * Writes the recorded output of an operation that finished in an earlier attempt, unless the stream already has it.
   */
  async replayOutput(scope: Scope, record: StepRecord): Promise<void> {
    if (record.state?.output_omitted && !record.marks) this.stop(outputNotReplayed(record.name));
    if (this.replay.restoreOutput(scope, record)) await this.commit(scope, () => [scope.key]);
    else this.sendOutbox();
  }

  /**
   * Stores the pending records without making any output final. `charged` is the total that the task has charged its
   * client, and is sent in the same request.
   */
  save(scope: Scope, charged?: string): Promise<void> {
    this.#wakeBlocked();
    return this.#untilStored(scope, this.replay.save(charged));
  }

  /** Stores a warning with the task. `subject` names what the warning concerns, such as a step. */
  warn(code: WarningCode, subject?: string): void {
    const subjects = this.#warnedSubjects.getOrInsert(code, new Set());
    if (this.isCheck || subjects.has(subject) || subjects.size >= WARNINGS_PER_CODE_MAX) return;
    subjects.add(subject);

    warn(`task ${this.task.id} has the warning ${code}. \`muster task show\` explains it.`);
    // The log has the warning, so a server that cannot store it does not fail the task.
    const send = (): Promise<void> => this.send("renew", { warnings: [{ code, subject }] }).catch(() => {});
    this.#sendingWarnings = this.#sendingWarnings?.then(send) ?? send();
  }

  /** Sends pending records and log lines periodically, so that people can follow a long step. */
  reportProgress(): void {
    const { replay } = this;
    if (this.hasEnded) return;
    for (const scope of replay.working) {
      const isUnseen = scope.operation.kind === "step" && scope.key && !scope.isRecorded && !scope.isHeld;
      if (isUnseen && scope.startedMs + LONG_STEP_MS < replay.now()) replay.record(scope, { status: "running" });
    }
    if (replay.records.hasPending || !replay.logs.isEmpty) replay.save();
    this.sendOutbox();
  }

  /** Reports a handler that may hang. Renewals keep its claim alive, so the server cannot notice that. */
  warnIfHung(): void {
    if (this.hasEnded || this.replay.isWaiting) this.#progressAt = performance.now();
    else if (this.#progressAt + NO_PROGRESS_MS < performance.now()) this.warn("no_progress");
  }

  async send(action: Action, fields: Fields = {}): Promise<void> {
    // The server accepts warnings only while the claim lasts. It must also know of running steps before a cleanup can
    // start.
    if (action === "complete" || action === "fail" || action === "release") {
      await this.#sendingWarnings;
      await this.stopReports.reportRunningSteps();
    }

    if (this.#isLost) return;
    this.sentAt = performance.now();
    if (Object.keys(fields).length > 0) this.#progressAt = this.sentAt;
    noteRequest(this.seen, fields);
    await this.withClaim(() => this.transport.send(action, { ...this.claim, ...fields }));
    if (!this.#isLost) noteAcknowledgement(this.seen, fields);
  }

  /**
   * Makes a request that is valid only while this worker holds the task's claim, and returns the response. If the
   * server says that the claim is lost, the method interrupts the attempt and returns `undefined`.
   */
  async withClaim<T>(request: () => Promise<T>): Promise<T | undefined> {
    if (this.keeping.isFrozen) await this.keeping.untilThawed();
    this.#claimedRequests += 1;
    try {
      return await request();
    } catch (error) {
      this.interruptIfClaimLost(error);
      return undefined;
    } finally {
      this.#claimedRequests -= 1;
    }
  }

  /** Rethrows any other error. */
  interruptIfClaimLost(error: unknown): void {
    if (!(error instanceof MusterError && ["claim_lost", "task_not_active"].includes(error.code))) throw error;
    this.interrupt(reasonOfStatus(error.details.status), { isLost: true });
  }

  /** Resolves once the server has stored all output, records and log lines, or has rejected a request. */
  async flush(): Promise<void> {
    const { replay } = this;
    // Code that does not match must change nothing for the code that a rollback brings back.
    if (isMismatch(this.fatalError)) replay.records.takePending();
    while (replay.records.hasPending || !replay.logs.isEmpty) replay.save();
    this.sendOutbox();
    await this.changed.until(() => this.#isLost || this.#wasRequestRejected || replay.outbox.isFlushed);
  }

  /** Waits until the server has all records, or the attempt has ended. */
  async storeRecords(): Promise<void> {
    const { replay } = this;
    const commitNumber = replay.savePending();
    this.sendOutbox();
    await this.changed.until(() => this.hasEnded || replay.outbox.storedCommits >= commitNumber);
  }

  sendOutbox(): void {
    if (this.keeping.isFrozen) return;
    const next = this.replay.outbox.take();
    if (next) void this.#sendFrom(next);
  }

  async #sendFrom(first: [Action, Fields]): Promise<void> {
    const { outbox } = this.replay;
    try {
      for (let next: typeof first | undefined = first; next; next = outbox.take()) {
        await this.send(...next);
        outbox.acknowledge();
        const firstUnstored = this.#committing.findIndex(({ commitNumber }) => commitNumber > outbox.storedCommits);
        const storedCommits = this.#committing.splice(0, firstUnstored === -1 ? Infinity : firstUnstored);
        this.wakeAll(storedCommits.map(({ scope }) => scope));
        this.changed.notify();
      }
    } catch (error) {
      this.#wasRequestRejected = true;
      this.failWith(withStepName(error as Error, outbox.recordsInFlight.at(-1)));
    }
  }

  /** Fails the task if a scope throws `error` although an earlier attempt handled that error and went on. */
  checkThrown(scope: Scope, error: unknown): void {
    const divergence = scope.recordedPath?.divergenceOnThrow(error);
    if (divergence) this.failWith(divergence);
  }

  failWith(error: Error): void {
    this.fatalError ??= error;
    this.interrupt("lost");
  }

  /** Like `failWith`, but the caller gets no further. */
  stop(error: Error): never {
    this.failWith(error);
    throw new Interrupted();
  }

  /** Finds the scope for a write from outside the handler's async context, such as a listener on a shared emitter. */
  #scopeOfOutsideWrite(): Scope {
    const root = this.scope();
    if (root.open.size === 0) return root;

    // Fail the task explicitly. Throwing `Fatal` from an event listener would end the process.
    return this.stop(
      libraryFatal(
        "a callback wrote output, but Muster cannot determine which step the output belongs to. Inside " +
          "the step, wrap the callback with Node's AsyncResource.bind()",
      ),
    );
  }

  /** Sends what a scope wrote while it waited for a new claim, so that its later output need not be buffered. */
  #sendBuffered(scope: Scope): void {
    if (scope.open.size > 0) return;
    for (const output of scope.buffered.splice(0)) this.replay.write(scope, output);
    this.sendOutbox();
  }

  /** Waits until the task is parked, so that the next claim can remove invalid output. */
  #waitForParking(scope: Scope): Promise<void> {
    // The operation will not end under this claim, so other operations must not wait for its turn to end.
    this.replay.setOrder(scope, undefined);
    this.#afterLeaving();
    return this.waitForNewClaim(scope);
  }

  async #untilStored(scope: Scope, commitNumber: number): Promise<void> {
    this.#committing.push({ commitNumber, scope });
    this.sendOutbox();
    await this.until(scope, () => this.replay.outbox.storedCommits >= commitNumber);
  }

  /**
   * Finds the record for a step whose arguments differ from those in the expected record. There are two possible
   * causes: the arguments have changed, or the steps have started in a different order. To tell which, the method first
   * waits briefly for more steps of the same name to start.
   */
  async #matchRecordLater(scope: Scope, isStartDeterministic: boolean): Promise<void> {
    await nextTurn();
    const isDecided = (): boolean => scope.matchGroup?.matcher.isDecided ?? false;

    if (!isStartDeterministic && !isDecided()) {
      this.#sameNameWaits += 1;
      if (this.#sameNameWaits <= SAME_NAME_WAITS_MAX) {
        const deadline = performance.now() + SAME_NAME_WAIT_MS;
        while (!isDecided()) {
          const wasNotified = await this.changed.wait(deadline - performance.now());
          if (!wasNotified) break;
        }
        // Only waits that timed out count against the limit.
        if (isDecided()) this.#sameNameWaits -= 1;
      }
    }

    this.replay.matchRecord(scope, true);
  }

  /**
   * Sets `#isStartDeterministic`, and clears it again once the microtask queue is empty. While the flag is set, the
   * handler cannot have waited for I/O or a timer. An operation that starts during that time does not depend on timing,
   * so it starts at the same point in every replay.
   */
  #markStartDeterministic(): void {
    if (this.#isStartDeterministic) return;
    this.#isStartDeterministic = true;
    queueMicrotask(() => process.nextTick(() => (this.#isStartDeterministic = false)));
  }

  #afterLeaving(): void {
    const next = this.replay.nextToLeave;
    // Delay the wake-up, so that the branch whose operation has just ended can start its next operation first.
    if (next && this.#wakers.has(next)) setImmediate(() => this.wake(next));
    this.#wakeBlocked();
    this.changed.notify();
  }

  #wakeBlocked(): void {
    const unblocked = [...this.#blockedFromCommit].filter((scope) => scope.isAborted || this.replay.mayCommit(scope));
    for (const scope of unblocked) this.#blockedFromCommit.delete(scope);
    this.wakeAll(unblocked);
  }

  #untilWoken(scope: Scope): Promise<void> {
    return new Promise((resolve) => this.#wakers.set(scope, resolve));
  }
}
