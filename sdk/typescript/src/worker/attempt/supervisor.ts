// Runs a handler and reports the outcome to the server. The task is completed, failed, released for another worker, or
// parked.
//
// A running task occupies one of the worker's slots. When all of the handler's operations (steps, calls, sleeps and so
// on) are waiting, the supervisor parks the task: it frees the slot and tells the server when to wake the task. The
// handler later runs again from the start, and reuses its recorded results. This is called a replay. A task
// that waits inside a step stays in memory instead (see `keeping.ts`).

import { inSpan } from "../../client/tasks/tracing.js";
import type { Fields } from "../../client/values.js";
import { type Attempt, warn } from "./attempt.js";
import { captureConsole } from "./console.js";
import { errorToJson, isFatal, Retry, RetryLater, TimedOut } from "../errors.js";
import { awaitsHandover, hasRunningStep } from "../operations/handover.js";
import { checkBudget } from "../operations/usage.js";
import type { Replay } from "../replay/replay.js";
import { sendStates } from "../operations/turn-states.js";
import type { StopReason } from "./stop-reason.js";
import { awaitNewAttempt, goOn } from "./path-checks.js";
import { failureToJson } from "./shared-errors.js";
import { isMismatch, stepAfterFailure } from "../stops.js";
import { extendDeadline, isStalled, warnOfLateMessages } from "../operations/waits.js";

/** How long a waiting task keeps its slot before it is parked. A quick answer then needs no replay. */
const HOLD_MS = 2_000;
/**
 * A task with many step records is expensive to replay, so it keeps its slot longer before it is parked. Each
 * `RECORDS_PER_HOLD` records add one `HOLD_MS`, up to `HOLDS_MAX` periods (one minute).
 */
const RECORDS_PER_HOLD = 200;
const HOLDS_MAX = 30;
/**
 * A waiting task normally keeps its slot for at least this short time. The delay lets all of the handler's parallel
 * branches start their operations.
 */
const SHORT_HOLD_MS = 20;
/**
 * The server limits how many open children a task may have. If background children use up that limit, a new call cannot
 * create its child. The task is then parked for this long before it tries again.
 */
const CAPACITY_POLL_MS = 5_000;
/**
 * A task that is parked to free its slot for a child must not wake at once, or it would take the slot back before the
 * child could start. Its minimum sleep is therefore this value times the number of the attempt.
 */
const YIELD_MS_PER_ATTEMPT = 1_000;
const YIELD_MS_MAX = 30_000;
const DELAY_MS_MAX = 30 * 86_400_000;
/**
 * A worker that shuts down gives a step's function this long to return. If it does not, the task sleeps for `EXIT_MS`,
 * until the process has exited, so that the step's next try cannot overlap with that function.
 */
const SHUTDOWN_GRACE_MS = 1_000;
const EXIT_MS = 10_000;

type HandlerOutcome = { output: unknown } | { error: unknown } | { release: Fields };

export async function supervise(attempt: Attempt, handler: () => Promise<unknown>, timeoutMs?: number): Promise<void> {
  captureConsole();
  try {
    await attempt.load().catch((error: Error) => {
      warn(`task ${attempt.task.id}: cannot read the step records: ${error.message}`);
      attempt.interrupt("lost");
    });

    // Check the budget before a first run only. A replay may just return recorded results, which costs nothing.
    if (!attempt.hasEnded && attempt.checksBudget && attempt.replay.records.size === 0) {
      await checkBudget(attempt, attempt.replay.root).catch((error: unknown) => {
        if (!attempt.hasEnded) throw error;
      });
    }

    await awaitAdmission(attempt);
    const outcome = attempt.hasEnded ? undefined : await runHandler(attempt, handler, timeoutMs);
    if (outcome && "error" in outcome && !attempt.failure) attempt.checkThrown(attempt.replay.root, outcome.error);
    if (attempt.fatalError) throw attempt.fatalError;

    if (!outcome) await handBack(attempt);
    else if ("error" in outcome) await fail(attempt, outcome.error);
    else if ("output" in outcome) await complete(attempt, outcome.output);
    else await release(attempt, outcome.release);
  } catch (error) {
    attempt.failWith(error as Error);
    await attempt.transport.reportFailure(attempt, error);
    await attempt.flush();
    await attempt.send("fail", { error: errorToJson(error), retry: false, diverged: isMismatch(error) || undefined });
  }
}

async function awaitAdmission(attempt: Attempt): Promise<void> {
  while (!attempt.hasEnded) {
    const admission = attempt.transport.admit?.(attempt);
    if (!admission) break;
    await admission;
  }
}

async function flush(attempt: Attempt): Promise<void> {
  await attempt.flush();
  if (attempt.fatalError) throw attempt.fatalError;
}

async function release(attempt: Attempt, fields: Fields): Promise<void> {
  await flush(attempt);
  await attempt.send("release", fields);
}

const sleepFor = (attempt: Attempt, ms: number): Promise<void> =>
  release(attempt, { wake_at_first: true, sleep_ms: ms });

/** Gives back a task whose handler was interrupted from outside. */
async function handBack(attempt: Attempt): Promise<void> {
  if (attempt.sleepMs) return sleepFor(attempt, attempt.sleepMs);

  const isShutdown = attempt.stopReason === "shutdown" && !attempt.isLost;
  if (isShutdown && !(await attempt.unstoppedSteps.haveReturnedWithin(SHUTDOWN_GRACE_MS))) {
    return sleepFor(attempt, EXIT_MS);
  }
  return release(attempt, { delay_ms: 0, reason: "the worker is shutting down" });
}

/**
 * Starts the handler, and watches it until it returns or until all its operations have been waiting for a while. In the
 * second case, the function interrupts the handler and returns the request that parks the task. Returns `undefined` if
 * the attempt was interrupted from outside, or if the task is to be handed over to another worker.
 */
async function runHandler(
  attempt: Attempt,
  handler: () => Promise<unknown>,
  timeoutMs: number | undefined,
): Promise<HandlerOutcome | undefined> {
  const { replay, changed, task, children } = attempt;
  let returned: HandlerOutcome | undefined;
  let parking: HandlerOutcome | undefined;

  const settle = (outcome: HandlerOutcome): void => {
    if ((parking || attempt.stopReason === "timed_out") && "output" in outcome) {
      warn(
        `task ${task.id}: the handler continued after the task was parked or timed out, so its result is ` +
          "ignored. A catch block may have swallowed the `Interrupted` error that stops the handler. Rethrow " +
          "Interrupted if you catch it.",
      );
    }

    returned = outcome;
    attempt.isHandlerRunning = false;
    attempt.isFailing = "error" in outcome;
    changed.notify();
  };

  const onError = (error: unknown): void => settle({ error });
  const onOutput = (output: unknown): void => {
    if (attempt.hasEnded || !goOn(attempt, replay.root, "return")) return settle({ output });
    awaitNewAttempt(attempt, replay.root).then(() => settle({ output }), onError);
  };

  let stopTimeout = startTimeout(attempt, timeoutMs);
  attempt.isHandlerRunning = true;
  attempt.runIn(replay.root, () => inSpan(task, attempt.signal, handler)).then(onOutput, onError);

  try {
    while (!attempt.hasEnded) {
      // Even if the handler has thrown, let running steps finish and commit. Otherwise the next try would repeat them.
      // A child that is being created needs its record, or else nothing could cancel it.
      if (returned && replay.working.size === 0 && !children.isSending) {
        // A step that the handler has not awaited must still run before the task completes.
        if ("output" in returned && awaitsHandover(attempt)) break;
        attempt.end();
        return returned;
      }

      if (!isIdle(attempt) || (returned && !replay.isWaiting)) {
        await changed.wait();
      } else if (awaitsHandover(attempt) && !hasRunningStep(replay.root)) {
        break;
      } else if (await holdSlotUntilChange(attempt)) {
        continue;
      } else if (awaitsHandover(attempt)) {
        break;
      } else if (replay.unrepeatableSteps.size > 0 && !attempt.isDraining) {
        stopTimeout();
        await waitInsideStep(attempt);
        stopTimeout = startTimeout(attempt, timeoutMs);
      } else {
        parking = { release: prepareToDrop(attempt) };
        attempt.interrupt("parked");
      }
    }

    if (!attempt.hasEnded) attempt.interrupt("shutdown");
    return attempt.failure ? { error: attempt.failure } : parking;
  } finally {
    stopTimeout();
  }
}

/** Whether all operations of the handler are waiting, or the remaining ones can safely be interrupted. */
function isIdle(attempt: Attempt): boolean {
  if (attempt.children.isSending || attempt.outcomes.messageReaders > 0) return false;
  return attempt.replay.isWaiting || awaitsBackoff(attempt) || mayInterruptListeners(attempt);
}

/** Parks the task without dropping its handler. The function may return early, so the caller must look again. */
async function waitInsideStep(attempt: Attempt): Promise<void> {
  attempt.replay.checkWaits();
  attempt.replay.withdrawMissedQuestions(attempt.outcomes);
  if (!attempt.transport.canKeep) {
    if (attempt.replay.records.hasPending) await attempt.flush();
    else await attempt.keeping.waitInSlot();
  } else if (attempt.isSettled) {
    await attempt.keeping.park(parkingRequest(attempt));
  } else {
    await attempt.flush();
  }
  await awaitAdmission(attempt);
}

/** Returns the request that parks a task whose handler will be replayed. */
function prepareToDrop(attempt: Attempt): Fields {
  const { replay } = attempt;
  replay.checkWaits();
  replay.withdrawMissedQuestions(attempt.outcomes);
  const request = parkingRequest(attempt);
  return replay.written.isOutdated ? { ...request, sleep_ms: 0 } : request;
}

/**
 * Whether the handler is only waiting for a step's retry delay. This happens in `task.race`: an operation in one branch
 * may be held back until a step in another branch has been retried. Such an operation still counts as working, although
 * it runs no code.
 */
function awaitsBackoff({ replay: { working } }: Attempt): boolean {
  for (const { participant } of working) {
    if (!participant?.awaitsBackoff) return false;
  }
  return working.size > 0;
}

/**
 * Whether the task may be released while its handler listens for messages from the user. The release is allowed if a
 * child task needs this task's slot, if the worker is shutting down, or if output must be removed from the stream. It
 * is never allowed while a step is running. Even a step that is listening may be doing other work too, and a replay
 * would repeat that work.
 */
function mayInterruptListeners(attempt: Attempt): boolean {
  const { working, listening } = attempt.replay;
  const needsNewAttempt = listening.length > 0 && attempt.replay.waits.some((wait) => wait.needsNewAttempt);
  if (!attempt.children.areBlocked && !awaitsHandover(attempt) && !needsNewAttempt) return false;
  return [...working].every((scope) => scope.operation.kind !== "step" && listening.includes(scope));
}

/** Starts the handler's timeout, and returns the function that stops it. */
function startTimeout(attempt: Attempt, ms: number | undefined): () => void {
  if (ms === undefined) return () => {};

  attempt.timesOutAt = performance.now() + ms;
  const timeOut = (): void => abortWith(attempt, new TimedOut(`the handler took longer than ${ms} ms`), "timed_out");
  const timer = setTimeout(timeOut, ms);
  return () => {
    attempt.timesOutAt = Infinity;
    clearTimeout(timer);
  };
}

/**
 * Fails the current run of the handler. It does not wait for the handler or its steps, because they may never return.
 */
export function abortWith(attempt: Attempt, error: Error, reason: StopReason): void {
  if (attempt.hasEnded) return;
  for (const scope of attempt.replay.working) {
    // Record the error for each step that has been matched to a record (`key`) and has not ended yet (`order`).
    if (scope.operation.kind === "step" && scope.key && scope.order === undefined && !scope.isHeld) {
      attempt.replay.recordFailure(scope, error, { error: errorToJson(error) });
    }
  }
  attempt.failure = error;
  attempt.interrupt(reason);
}

/** Returns how long each wait and each timeout of a waiting step has left. */
function timersMs({ waits, unrepeatableSteps, scopesAwaitingCapacity, now }: Replay): number[] {
  const timeouts = [...unrepeatableSteps.difference(scopesAwaitingCapacity)].map(({ timeoutAt }) => timeoutAt);
  return [...waits.map(({ until = Infinity }) => until), ...timeouts].map((end) => end - now());
}

const asDelay = (ms: number): number => Math.max(0, Math.min(Math.round(ms), DELAY_MS_MAX));

/**
 * Lets a waiting task keep its slot for a while, because a quick outcome then needs no replay. Returns true as soon as
 * anything changes, and false if the task should be parked now.
 */
async function holdSlotUntilChange({ replay, changed, transport, outcomes, children }: Attempt): Promise<boolean> {
  const { count } = changed;
  const hasChanged = async (ms?: number): Promise<boolean> => (await changed.wait(ms)) || changed.count !== count;
  const wakesSoon = (): boolean => timersMs(replay).some((ms) => ms <= HOLD_MS);

  // A handler that polls with short sleeps would normally never be parked. Park it at once if its child needs the slot.
  if (children.areBlocked && wakesSoon()) return hasChanged(0);
  if (await hasChanged(SHORT_HOLD_MS)) return true;

  const { waits } = replay;
  // The first of these rules that applies decides. If a child cannot start (`areBlocked`), park the task, because the
  // child may need this slot. If a call is copying a child's live output (`keepsSlot`), keep the task here. If a failed
  // step has written output (`needsNewAttempt`), park the task, because only a new attempt can remove that output.
  if (!children.areBlocked && waits.some(({ keepsSlot }) => keepsSlot?.())) return hasChanged();
  if (children.areBlocked || waits.some(({ needsNewAttempt }) => needsNewAttempt)) return false;
  if (wakesSoon()) return hasChanged();
  if (children.budgetWaitMs > 0) return false;
  // Every operation is waiting for a long timer, so none can end soon. Park the task now.
  if (waits.every(({ until, event }) => until !== undefined && event === undefined)) return false;

  const holds = Math.min(HOLDS_MAX, Math.ceil((replay.records.size + 1) / RECORDS_PER_HOLD));
  for (let hold = 0; hold < holds && !transport.needsSlot; hold += 1) {
    // The server sends the event about a child's end only to the agent that created the child. An earlier attempt may
    // have run on a different agent, in which case this worker gets no event. So also poll for the outcomes.
    if (hold > 0) outcomes.refreshSoon();
    if (await hasChanged(HOLD_MS)) return true;
  }

  return false;
}

/** Returns the request that tells the server which children, answers, events or timer should wake the task. */
function parkingRequest(attempt: Attempt): Fields {
  const { waits, listening } = attempt.replay;
  const tasks = waits.flatMap(({ children = [] }) => [...children]);
  const unanswered = waits.flatMap(({ question }) => question ?? []);
  const events = waits
    .flatMap(({ event }) => event ?? [])
    .map((name) => [name, attempt.inboxes.forName(name).knownNumber]);

  const { budgetWaitMs, hasQueued, areBlocked } = attempt.children;
  // A call whose child could not be created yet has no question, event, timer or child to wait for. Nothing would wake
  // the task for such a call, so set a timer.
  const awaitsCreation =
    tasks.length === 0 && waits.some(({ question, event, until }) => !question && !event && until === undefined);
  const lacksCapacity = awaitsCreation && (hasQueued || budgetWaitMs === 0);
  const creationMs = Math.min(budgetWaitMs || Infinity, lacksCapacity ? CAPACITY_POLL_MS : Infinity);

  const yieldMs = areBlocked ? Math.min(attempt.replay.attempt * YIELD_MS_PER_ATTEMPT, YIELD_MS_MAX) : 0;
  const sleepMs = timersMs(attempt.replay)
    .map((ms) => (ms > HOLD_MS ? ms : Math.max(ms, yieldMs)))
    .reduce((first, ms) => Math.min(first, ms), creationMs);

  return {
    wake_at_first: true,
    wake_at_message: listening.length > 0 || undefined,
    tasks,
    unanswered,
    events: events.length > 0 ? Object.fromEntries(events) : undefined,
    sleep_ms: sleepMs === Infinity ? undefined : asDelay(sleepMs),
  };
}

async function complete(attempt: Attempt, output: unknown): Promise<void> {
  const { replay } = attempt;
  replay.checkEnd(replay.root);
  if (replay.written.isOutdated) return sleepFor(attempt, 0);

  replay.withdrawOpenCalls();
  await warnOfLateMessages(attempt);
  await flush(attempt);
  if (attempt.hasEarlierOutput && replay.outbox.sentChunks === 0) {
    // An earlier attempt may have left unfinished output in the stream. The server discards that output only when this
    // attempt sends a chunk, so send one.
    const resume = replay.outbox.resumesOutput || undefined;
    await attempt.send("stream_chunk", { part: { type: "step" }, resume, idempotency_key: "end" });
  }
  // Send the values that `task.keep` has saved for later tasks of the conversation.
  await sendStates(attempt);
  await attempt.send("complete", { output });
}

async function fail(attempt: Attempt, error: unknown): Promise<void> {
  if (isMismatch(error)) throw error;

  const { replay } = attempt;
  replay.withdrawMissedQuestions(attempt.outcomes);
  const { hasSkippedEffects } = replay.pathOf(replay.root);
  // Mark the failed operations, so that the next try runs them again. `failed[0]` is the operation that threw `error`,
  // if any. Its `exhausted` flag means that another try is pointless, for example because the step has used all its
  // retries.
  const { failed, possibleUndo } = replay.failures.prepareRetry(error, replay.root);
  const step = failed[0]?.name || undefined;

  if (error instanceof RetryLater || !(isFatal(error) || failed[0]?.state?.exhausted)) {
    // A step that ran after the failure may have refunded a payment, which another try would not make again.
    if (possibleUndo) {
      replay.failures.flagCleanups([possibleUndo]);
      throw stepAfterFailure(possibleUndo.name, step, errorToJson(error, step));
    }
    await flush(attempt);
    await attempt.unstoppedSteps.awaitBeforeNextTry(replay.root);
  }
  await flush(attempt);

  if (error instanceof RetryLater) {
    if (!isStalled(attempt)) await extendDeadline(attempt, error.afterMs);
    return sleepFor(attempt, asDelay(error.afterMs));
  }

  await attempt.transport.reportFailure(attempt, error);
  await attempt.send("fail", {
    error: failureToJson(error, step),
    retry: !isFatal(error),
    retry_in_ms: error instanceof Retry ? asDelay(error.afterMs) : undefined,
    exhausted: failed[0]?.state?.exhausted && !isFatal(error) ? true : undefined,
    // Earlier attempts got past this point, so the error may be due to a deploy.
    diverged: (hasSkippedEffects && failed.length === 0 && !isFatal(error)) || undefined,
  });
}
