// Implements `task.step`. A step runs a function, and stores the outcome in a record on the server. Each run of the
// function is a try, and the step's options may allow several tries. When the handler runs again from the start (a
// replay), the step returns the recorded result or throws the recorded error, without running the function.
//
// Each branch of `task.race` also runs as a step. Inside a race, a step calls `orderStep`, `orderBranch` or
// `orderTimer` before it continues. These functions wait until it is certain that no other branch finished earlier.

import { validateSchema, type Schema } from "../../client/typed/schema.js";
import { createHash } from "node:crypto";
import type { TaskType } from "../../client/typed/task-type.js";
import { RejectedOption } from "../../client/errors.js";
import { isFields } from "../../client/values.js";
import type { Attempt } from "../attempt/attempt.js";
import { checkOptions, failIfNew } from "../attempt/new-mistakes.js";
import { awaitNewAttempt, goOn } from "../attempt/path-checks.js";
import { recordedError } from "../attempt/rejections.js";
import { asRecorded, earlierIdsOf, withEarlierIds } from "../replay/earlier-ids.js";
import { isExactCopy, serializeError } from "../replay/error-copies.js";
import { changedEffectError } from "../replay/record-matching.js";
import { digest, digestOfArguments } from "../replay/digests.js";
import { checkedJson, decodeResult, type EncodedResult, encodeResult } from "../replay/encoding.js";
import {
  errorToJson,
  isFatal,
  libraryFatal,
  ReplayDiverged,
  Retry,
  RetryLater,
  throwFatalIfPermanent,
  TimedOut,
} from "../errors.js";
import { logIfStepIsTooLate } from "./cleanup-notices.js";
import { awaitHandover, mustHandOver } from "./handover.js";
import { checkBudget } from "./usage.js";
import { isFinished, type StepRecord } from "../replay/records.js";
import { orderBranch, orderStep, orderTimer, TIMER_MS_MAX } from "./race-waits.js";
import type { Operation, Scope } from "../replay/scope.js";
import { continueChildren, requestsToContinue } from "./started-children.js";
import { isMismatch, stepAfterFailure } from "../stops.js";
import { registerUndo, undoCapability } from "./undos.js";
import { extendDeadline, extendDeadlineForRetry, isStalled, waitUntil } from "./waits.js";

const BACKOFF_MS = 1_000;
const BACKOFF_MS_MAX = 600_000;
/** How often a step whose timeout stands still checks whether the timeout has started again. */
const TIMEOUT_POLL_MS = 250;

/** The name and options of a step. */
export interface StepOptions {
  name: string;
  /**
   * Distinguishes steps that have the same name. For example, if you run one "send" step per order in parallel, pass
   * the order number as `id`. A replay then finds the right result for each step, even if the steps start in a
   * different sequence. The library can also tell steps apart by simple arguments, such as strings and numbers. For
   * example, `task.step("send", send, orderNumber)` needs no `id`.
   */
  id?: string | number;
  /** The previous name of a renamed step. A replay reuses a result that was recorded under that name. */
  formerly?: string;
  /**
   * The number of times to retry the step before its error is passed to the handler. If the handler does not catch that
   * error, the task fails. The task then becomes a dead letter, which you can inspect and retry.
   */
  retries?: number;
  /**
   * The delay before the first retry. The delay doubles with each retry, up to ten minutes. The default is one second.
   */
  backoffMs?: number;
  /**
   * The time limit for each try of the step. A try that takes longer fails with `TimedOut`, and `task.stepSignal()` is
   * aborted. The next try waits for the function to return. If that takes over a minute, the task fails, unless the
   * step has taken its idempotency key.
   */
  timeoutMs?: number;
  /**
   * The capability or task type that reverses the step, such as "refund". If the task fails, is cancelled or misses its
   * deadline, Muster runs the undos of all steps that have begun, newest first. The handler of the undo reads the
   * step's idempotency key and result from `task.undoing`. If the step fails and the task still completes, the task
   * gets the warning `undo_not_run`.
   */
  undo?: string | TaskType | undefined;
  /**
   * Declares that the step's function may run again from its first line.
   *
   * While a step waits, for example in `task.call`, its task normally stays in the worker's memory. With this option,
   * the worker drops the task instead, and the replay runs the step again. A step with `timeoutMs` always stays.
   */
  repeatable?: boolean | undefined;
  /**
   * Declares that the step reverses no earlier step. A notification is an example.
   *
   * If any other step runs between a failure and its rethrow, the task gets no further try.
   */
  reversesNothing?: boolean | undefined;
}

const STEP_OPTIONS = [
  "name",
  "id",
  "formerly",
  "retries",
  "backoffMs",
  "timeoutMs",
  "undo",
  "repeatable",
  "reversesNothing",
  "schema",
];

export function operationOf(
  { name, id, formerly, retries = 0, backoffMs = 0, timeoutMs = 1 }: StepOptions,
  args: unknown[],
): Operation {
  if (!(Number.isInteger(retries) && retries >= 0 && backoffMs >= 0 && timeoutMs > 0)) {
    throw libraryFatal(
      `step "${name}": \`retries\` and \`backoffMs\` must be 0 or more, and \`timeoutMs\` must be positive`,
    );
  }

  const suffix = id === undefined ? "" : `@${id}`;
  const names = {
    name: `step:${name}${suffix}`,
    formerName: formerly && `step:${formerly}${suffix}`,
    label: `${name}`,
  };

  // `recognition: "step"` makes a replay compare arguments to find the record, because the step has no id.
  return { kind: "step", ...names, digest: digestOfArguments(args), ...(id === undefined && { recognition: "step" }) };
}

/** Returns the records in the caller's scope whose operations have this name. */
export const recordsNamed = (attempt: Attempt, name: string): StepRecord[] =>
  attempt.replay.records.withKeyPrefix(`${attempt.scope().key}/${name}`);

/** If a step's name or id contains `task.id`, a retry finds the step's record under the id of the earlier task. */
function withEarlierName(attempt: Attempt, operation: Operation): Operation {
  const recordedName = asRecorded(attempt.task, operation.name, (name) => recordsNamed(attempt, name).length > 0);
  return recordedName === operation.name ? operation : { ...operation, formerName: recordedName };
}

/** Runs a step whose function the handler has passed to `task.step`. */
export function handlerStep(
  attempt: Attempt,
  options: StepOptions & { schema?: Schema },
  work: (...args: unknown[]) => unknown,
  args: unknown[],
): Promise<unknown> {
  checkOptions(attempt, "a step", options, STEP_OPTIONS);
  const surplus = args.length > work.length ? args.at(-1) : undefined;
  if (isFields(surplus) && surplus.undo) {
    const message = "A step's options come first, as in task.step({ name, undo }, work). Later values are arguments.";
    failIfNew(attempt, new RejectedOption(message, "invalid_payload", { field: "undo" }));
  }
  logIfStepIsTooLate(attempt, options.name);
  return step(attempt, options, work, args, true);
}

export async function step(
  attempt: Attempt,
  options: StepOptions & { schema?: Schema },
  work: (...args: unknown[]) => unknown,
  args: unknown[],
  hasHandlerArguments = false,
): Promise<unknown> {
  const { name, schema, undo } = options;
  const capabilityOfUndo = undo === undefined || undo === null ? undefined : undoCapability(name, undo);

  const run = (): unknown => (attempt.wrapStep ? attempt.wrapStep(name, () => work(...args)) : work(...args));
  const handlerArguments = hasHandlerArguments ? args : undefined;
  const settings = { ...options, runsUserCode: true, handlerArguments, capabilityOfUndo };
  const operation = withEarlierName(attempt, operationOf(options, args));
  if (!schema) return runOnce(attempt, operation, run, settings);

  // Validate the result inside the step too, before it is recorded. An invalid result then fails the step, so a retry
  // runs the step again.
  const checked = async (): Promise<unknown> => {
    const value = await run();
    const { issue } = await validateSchema(schema, decodeResult(encodeResult(`the result of step "${name}"`, value)));
    if (issue) throw libraryFatal(`the result of step "${name}" does not match its schema: ${issue.reason}`);
    return value;
  };

  const parsed = await validateSchema(schema, await runOnce(attempt, operation, checked, settings));
  if (!parsed.issue) return parsed.value;
  const problem = `the recorded result of step "${name}" does not match its schema: ${parsed.issue.reason}`;
  return attempt.stop(new ReplayDiverged(problem, name));
}

/**
 * Runs a step on behalf of the library rather than the application. Unlike an application's step, it bypasses the
 * worker's middleware, and it starts even if the worker is shutting down.
 */
export async function libraryStep(
  attempt: Attempt,
  options: StepOptions,
  work: () => unknown,
  args: unknown[],
): Promise<unknown> {
  return runOnce(attempt, operationOf(options, args), work, options);
}

/** Runs a library step that only delivers results, such as posting a message. It starts even if a budget is spent. */
export function deliveryStep(
  attempt: Attempt,
  options: StepOptions,
  work: () => unknown,
  args: unknown[],
): Promise<unknown> {
  return runOnce(attempt, operationOf(options, args), work, { ...options, isExemptFromBudget: true });
}

/** A step of the library that makes a request for the handler. */
interface RequestStep extends Pick<StepOptions, "name" | "id" | "reversesNothing">, Pick<Operation, "isEffect"> {
  /** A JSON value that distinguishes the step from other steps of the same name. */
  about?: unknown;
}

export function requestOperation({ task }: Attempt, step: RequestStep): Operation {
  const about = checkedJson(`the arguments of '${step.name}'`, step.about);
  const earlierValues = step.isEffect ? withEarlierIds(task, about ?? null) : [];
  const earlierDigests = earlierValues.map((value) => digestOfArguments([digest(value)]));

  // With `isInterchangeable`, two requests that have equal arguments may swap records in a replay, because their
  // results are equivalent. `isEffect` is true for a request that pays or sends something, and so must never run twice.
  return { ...operationOf(step, [digest(about)]), isInterchangeable: true, isEffect: step.isEffect, earlierDigests };
}

/**
 * Runs a request to the server as a step. The request uses no tokens or money from a budget, so it runs even if a
 * budget is spent. A permanent error from the server is thrown as `Fatal`.
 */
export async function requestStep<T>(attempt: Attempt, step: RequestStep, work: () => Promise<T>): Promise<T> {
  return (await runOnce(attempt, requestOperation(attempt, step), () => work().catch(throwFatalIfPermanent), {
    isExemptFromBudget: true,
    reversesNothing: step.reversesNothing,
  })) as T;
}

interface RunOptions extends Partial<StepOptions> {
  /** Called when the step has its outcome, before the outcome is recorded. */
  onSettled?: (scope: Scope) => void;
  /** Called with the recorded result if the step does not run. */
  onReplayed?: (scope: Scope, result: unknown) => Promise<void>;
  isExemptFromBudget?: boolean;
  /** Whether the step runs the application's code, which may take any amount of time. */
  runsUserCode?: boolean;
  /** The step's arguments, if the handler chose them. An adapter's arguments may vary by design. */
  handlerArguments?: unknown[] | undefined;
  capabilityOfUndo?: string | undefined;
}

/**
 * Warns if a step without an id got the finished record of other arguments, because of its position. A charge or a
 * message would be lost, so it ends the attempt instead. Records of an old format allowed that change.
 */
export function checkInput(attempt: Attempt, operation: Operation, record: StepRecord, args?: unknown[]): void {
  const { recognition, digest, earlierDigests, formerName, label } = operation;
  if (recognition !== "step" || record.digest === undefined || earlierDigests?.includes(record.digest)) return;
  // The author has declared that the step under the former name did this work, whatever its arguments.
  if (formerName && record.name !== label) return;
  if (record.digest === digest) return;

  // The arguments of a retry rightly differ if they contain the task's id.
  const { task } = attempt;
  for (const earlierId of earlierIdsOf(task)) {
    if (args && record.digest === digestOfArguments(args, { replacement: [task.id, earlierId] })) return;
  }
  if (operation.isEffect && attempt.replay.records.formatAt(record.key) >= 2)
    attempt.stop(changedEffectError(record.name));
  attempt.warn("step_input_changed", record.name);
}

/**
 * Runs an operation as a step. If an earlier attempt has finished the step, the recorded outcome is returned. Otherwise
 * `work` is tried until it succeeds or has no retries left, and the outcome is recorded.
 */
export function runOnce(
  attempt: Attempt,
  operation: Operation,
  work: () => unknown,
  options: RunOptions,
): Promise<unknown> {
  return attempt.operation(operation, async (scope, record) => {
    const { handlerArguments, onReplayed } = options;
    if (options.reversesNothing) scope.state.reverses_nothing = true;
    if (isFinished(record)) {
      if (handlerArguments || operation.isEffect) checkInput(attempt, operation, record, handlerArguments);
      if (!onReplayed) return replayOutcome(attempt, scope, record);

      const result = await replayOutcome(attempt, scope, record);
      await onReplayed(scope, result);
      return result;
    }

    const { participant } = scope;
    // If an earlier attempt ended during the delay between two tries, wait for the rest of the delay.
    if (record?.status === "waiting") {
      await extendDeadlineForRetry(attempt, record);
      await backOff(attempt, scope, record.state?.until ?? 0, false);
    }

    let unregisteredUndo = attempt.isCheck ? undefined : options.capabilityOfUndo;
    for (;;) {
      if (attempt.checksBudget && operation.kind === "step" && !options.isExemptFromBudget) {
        await checkBudget(attempt, scope);
      }
      // A worker that is shutting down leaves the step to the next worker.
      if (options.runsUserCode && mustHandOver(attempt, scope)) await awaitHandover(attempt, scope);
      if (participant?.kind === "step") await orderStep(attempt, scope, participant);

      if (unregisteredUndo) await registerUndo(attempt, scope, unregisteredUndo, await storeKey(attempt, scope));
      unregisteredUndo = undefined;

      // If the event loop was blocked, the handler's timeout may have passed before its timer could fire, and another
      // worker may already have the task. Do not start the step. Wait until the timer interrupts the attempt.
      if (performance.now() > attempt.timesOutAt) await attempt.until(scope, () => false);
      attempt.throwIfEnded(scope);

      scope.isExecuting = true;
      let encoded: EncodedResult;
      try {
        encoded = encodeResult(`the result of step "${scope.label}"`, await runFunction(attempt, scope, work, options));
        attempt.throwIfEnded(scope);
        attempt.replay.checkEnd(scope);
      } catch (error) {
        attempt.throwIfEnded(scope);
        // A step whose replay has diverged has not failed, so its record must not say that it has.
        if (isMismatch(error)) throw error;
        attempt.checkThrown(scope, error);
        attempt.throwIfEnded(scope);
        await retryOrThrow(attempt, scope, error, options);
        continue;
      }

      if (participant?.kind === "branch") await orderBranch(attempt, scope, participant);
      attempt.throwIfEnded(scope);
      options.onSettled?.(scope);
      await attempt.finish(scope, { status: "completed", ...encoded });
      attempt.stopReports.unstoredResults.delete(scope.key);
      return decodeResult(encoded);
    }
  });
}

// Returns the recorded result of a finished step, or throws its recorded error.
export async function replayOutcome(attempt: Attempt, scope: Scope, record: StepRecord): Promise<unknown> {
  // The step may have started background tasks with `task.start`. A retry of the task must continue those too.
  const requests = requestsToContinue(attempt, scope);
  if (requests.length > 0) await continueChildren(attempt, requests);
  await attempt.replayOutput(scope, record);
  if (record.status === "completed") return decodeResult(record);
  const error = recordedError(attempt, record);
  if (record.kind === "step") oweRecordedPath(attempt, scope, record, error);
  attempt.replay.recordFailure(scope, error);
  throw error;
}

/** Notes that the handler gets the copy of a caught error, and must go on as it did after the original. */
export function oweRecordedPath({ replay }: Attempt, scope: Scope, record: StepRecord, copy: unknown): void {
  replay.pathOf(scope.parent ?? replay.root).owe(record, copy, isExactCopy(copy));
}

/** Runs one try of a step, and returns the function's result. */
async function runFunction(attempt: Attempt, scope: Scope, work: () => unknown, options: RunOptions): Promise<unknown> {
  const { unrepeatableSteps } = attempt.replay;
  // A replay would start the timeout again, so that it could never end a wait.
  const mayBeDropped = options.repeatable && options.timeoutMs === undefined;
  if (options.runsUserCode && !mayBeDropped) unrepeatableSteps.add(scope);

  try {
    const result = await withinTimeout(attempt, scope, tracked(attempt, scope, work, options), options.timeoutMs);
    attempt.throwIfEnded(scope);
    if (goOn(attempt, scope, "return")) await awaitNewAttempt(attempt, scope);
    return result;
  } finally {
    unrepeatableSteps.delete(scope);
  }
}

/** Wraps a step's function, so that cleanups wait for the function even if the step has been abandoned. */
function tracked(attempt: Attempt, scope: Scope, work: () => unknown, options: RunOptions): () => unknown {
  if (scope.operation.kind !== "step") return work;
  const { stopReports } = attempt;
  if (!options.runsUserCode) return () => stopReports.track(work);
  const { generation } = scope;

  async function watchWork(): Promise<unknown> {
    const noteReturn = attempt.unstoppedSteps.begin(scope);
    try {
      const result = await work();
      if (options.capabilityOfUndo) stopReports.unstoredResults.set(scope.key, result);
      return result;
    } catch (error) {
      const isAbandoned = attempt.hasEnded || scope.isAborted || scope.generation !== generation;
      if (isAbandoned && attempt.stopReason !== "parked") stopReports.noteAbandonedError(scope, error);
      throw error;
    } finally {
      noteReturn();
    }
  }
  return () => stopReports.track(watchWork);
}

function withinTimeout(attempt: Attempt, scope: Scope, work: () => unknown, timeoutMs: number | undefined): unknown {
  if (timeoutMs === undefined) return attempt.runIn(scope, work);

  const { keeping, replay } = attempt;
  const outcome = Promise.withResolvers<unknown>();
  scope.timeoutAt = replay.now() + timeoutMs;
  let timer = setTimeout(checkTime, Math.min(timeoutMs, TIMER_MS_MAX));

  // The server's clock decides, and is read again whenever a kept task continues.
  function checkTime(): void {
    clearTimeout(timer);
    if (keeping.isFrozen) return;
    const leftMs = replay.scopesAwaitingCapacity.has(scope) ? TIMEOUT_POLL_MS : scope.timeoutAt - replay.now();
    if (leftMs > 0) {
      timer = setTimeout(checkTime, Math.min(leftMs, TIMER_MS_MAX));
      return;
    }

    const error = new TimedOut(`step '${scope.label}' took longer than ${timeoutMs} ms`);
    attempt.signalAborted([...replay.abandonTry(scope), scope], error);
    outcome.reject(error);
  }

  keeping.thawListeners.add(checkTime);
  Promise.try(() => attempt.runIn(scope, work)).then(outcome.resolve, outcome.reject);
  return outcome.promise.finally(() => {
    clearTimeout(timer);
    keeping.thawListeners.delete(checkTime);
    scope.timeoutAt = Infinity;
  });
}

/** Returns the delay before the next try, or `undefined` if the step is not tried again. */
function retryDelay(
  error: unknown,
  failures: number,
  { retries = 0, backoffMs = BACKOFF_MS }: Partial<StepOptions>,
): number | undefined {
  if (error instanceof RetryLater) return error.afterMs;
  if (isFatal(error) || failures >= retries) return undefined;
  if (error instanceof Retry) return error.afterMs;
  return Math.min(backoffMs * 2 ** failures, Math.max(backoffMs, BACKOFF_MS_MAX));
}

/**
 * Handles a failed try of a step. If the step has a retry left, the function waits for the retry delay and returns.
 * Otherwise it records the error and rethrows it.
 */
export async function retryOrThrow(attempt: Attempt, scope: Scope, error: unknown, options: RunOptions): Promise<void> {
  const { replay } = attempt;
  const { failures = 0 } = scope.state;
  const delayMs = retryDelay(error, failures, options);
  if (delayMs === undefined) {
    if (scope.participant?.kind === "branch") await orderBranch(attempt, scope, scope.participant);
    attempt.throwIfEnded(scope);
    options.onSettled?.(scope);
    const exhausted = options.retries !== undefined && !isFatal(error);
    const state = { thrown: serializeError(error), ...(exhausted && { exhausted }) };
    replay.recordFailure(scope, error, { error: errorToJson(error), state });
    throw error;
  }

  attempt.signalAborted([...replay.abandonTry(scope), scope]);
  scope.isExecuting = false;
  // If the failed try streamed output, that output must be removed from the stream before the next try. Only a new
  // attempt (a new run of the whole handler) can remove it.
  const { hasUnfinished, failed, cleanups, possibleUndo } = replay.restart(scope, error);
  if (possibleUndo) {
    const step = failed[0]?.name;
    replay.failures.flagCleanups([...cleanups, possibleUndo]);
    replay.record(scope, { status: "failed", error: errorToJson(error), ...replay.endFields() });
    attempt.stop(stepAfterFailure(possibleUndo.name, step, errorToJson(error, step)));
  }

  await attempt.unstoppedSteps.awaitBeforeNextTry(scope);
  attempt.throwIfEnded(scope);

  const until = replay.now() + Math.round(delayMs);
  if (!(error instanceof RetryLater)) scope.state.failures = failures + 1;
  const restartsStream =
    !(error instanceof RetryLater) && replay.written.restartBeforeNextTry(scope, replay.unrepeatableSteps);
  const state = { until, ...(scope.participant && { at: scope.participant.position(until).time }) };
  replay.record(scope, { status: "waiting", error: errorToJson(error), state });
  await attempt.save(scope);

  if (!(error instanceof RetryLater && isStalled(attempt))) await extendDeadline(attempt, delayMs);
  await backOff(attempt, scope, until, hasUnfinished || restartsStream);
}

async function backOff(attempt: Attempt, scope: Scope, until: number, needsNewAttempt: boolean): Promise<void> {
  const at = attempt.replay.records.get(scope.key)?.state?.at ?? until;
  if (scope.participant) scope.participant.backoff = { at, until, since: scope.startedMs };
  if (needsNewAttempt) await attempt.waitForNewClaim(scope, until);
  await waitUntil(attempt, scope, { until, isBackoff: true });
  if (scope.participant) {
    await orderTimer(attempt, scope, at);
    scope.participant.resume(attempt.replay.now(), true);
    attempt.changed.notify();
  }

  scope.tries += 1;
  scope.isRecorded = false;
}

/**
 * Returns the step's idempotency key. The key is stored in the step's record before it is returned. Every later try
 * therefore gets the same key.
 */
export async function idempotencyKey(attempt: Attempt): Promise<string> {
  const scope = currentStep(attempt, "idempotencyKey");
  scope.hasTakenKey = true;
  return storeKey(attempt, scope);
}

/** Returns a UUID that stays the same even if the server loses the task's records. */
function deriveKey({ keySeed }: Attempt, { key, operation, matchGroup }: Scope): string {
  // If the records are lost, an unordered step may get the record key of another.
  const argumentDigest = matchGroup?.matcher.isUnordered ? operation.digest : undefined;
  const hex = createHash("sha256")
    .update(JSON.stringify([keySeed, key, argumentDigest]))
    .digest("hex");
  return hex.replace(/^(.{8})(.{4})(.{3})(.{3})(.{12}).*/, "$1-$2-4$3-8$4-$5");
}

async function storeKey(attempt: Attempt, scope: Scope): Promise<string> {
  if (!scope.state.idempotency_key) {
    scope.state.idempotency_key = deriveKey(attempt, scope);
    attempt.replay.record(scope, { status: "running" });
  }
  await attempt.flush();
  attempt.throwIfEnded(scope);
  return scope.state.idempotency_key;
}

export function currentStep(attempt: Attempt, method: string): Scope {
  const scope = attempt.scope();
  if (!scope.parent) throw libraryFatal(`task.${method}() can only be called inside a step`);
  return scope;
}
