// Runs a handler and reports the outcome to the server. The task is completed, failed, released for another worker, or
// parked.
//
// A running task occupies one of the worker's slots. When all of the handler's operations (steps, calls, sleeps and so
// on) are waiting, the supervisor parks the task: it frees the slot and tells the server when to wake the task. The
// handler later runs again from the start, and reuses its recorded results. This is called a replay.

import { inSpan } from "../../client/tasks/tracing.js";
import { warnOfAbandonedCalls } from "./abandoned-calls.js";
import { type Attempt, warn } from "./attempt.js";
import { captureConsole } from "./console.js";
import { warnIfRetryingForDays } from "./endless-retries.js";
import { errorToJson, isFatal, Retry, RetryLater, TimedOut } from "../errors.js";
import { awaitsHandover, hasRunningStep } from "../operations/handover.js";
import { checkBudget } from "../operations/usage.js";
import type { Wait } from "../replay/scope.js";
import { sendStates } from "../operations/turn-states.js";
import type { StopReason } from "./stop-reason.js";
import { awaitNewAttempt, goOn } from "./path-checks.js";
import { failureToJson } from "./shared-errors.js";
import { warnOfRestarts } from "./step-restarts.js";
import { stepAfterFailure } from "./warnings.js";
import { extendDeadline, warnOfLateMessages } from "../operations/waits.js";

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

interface ParkRequest {
  waits: Wait[];
  listensForMessages: boolean;
  blocksChild: boolean;
}

type HandlerOutcome = { output: unknown } | { error: unknown } | ParkRequest;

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

    while (!attempt.hasEnded) {
      const admission = attempt.transport.admit?.(attempt);
      if (!admission) break;
      await admission;
    }

    const outcome = attempt.hasEnded ? undefined : await runHandler(attempt, handler, timeoutMs);
    await attempt.unstoppedSteps.warnBeforeNextAttempt();
    if (outcome && "error" in outcome && !attempt.failure) attempt.checkThrown(attempt.replay.root, outcome.error);
    if (outcome && "error" in outcome && !attempt.fatalError) return await fail(attempt, outcome.error);
    if (outcome && "output" in outcome) {
      // Fail or warn if this replay took a different path through the handler than an earlier attempt did.
      attempt.replay.checkOutput(attempt.replay.root);
      attempt.reportUnreachedRecords(attempt.replay.root);
      warnOfAbandonedCalls(attempt);
      await warnOfLateMessages(attempt);
    }

    await flush(attempt);
    if (attempt.sleepMs) await attempt.send("release", { wake_at_first: true, sleep_ms: attempt.sleepMs });
    else if (!outcome) await attempt.send("release", { delay_ms: 0, reason: "the worker is shutting down" });
    else if ("waits" in outcome) await park(attempt, outcome);
    else if ("output" in outcome) await complete(attempt, outcome.output);
  } catch (error) {
    attempt.interrupt("lost");
    await attempt.transport.reportFailure(attempt, error);
    await attempt.flush();
    await attempt.send("fail", { error: errorToJson(error), retry: false });
  }
}

async function flush(attempt: Attempt): Promise<void> {
  await attempt.flush();
  if (attempt.fatalError) throw attempt.fatalError;
}

/**
 * Starts the handler, and watches it until it returns or until all its operations have been waiting for a while. In the
 * second case, the function interrupts the handler and returns what the task is waiting for. Returns `undefined` if the
 * attempt was interrupted from outside, or if the task is to be handed over to another worker.
 */
async function runHandler(
  attempt: Attempt,
  handler: () => Promise<unknown>,
  timeoutMs: number | undefined,
): Promise<HandlerOutcome | undefined> {
  const { replay, changed, task, children, outcomes } = attempt;
  let returned: HandlerOutcome | undefined;
  let parking: ParkRequest | undefined;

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
    if (!attempt.hasEnded && goOn(attempt, replay.root, "return")) awaitNewAttempt(attempt, replay.root).catch(onError);
    else settle({ output });
  };

  const timer = timeoutMs === undefined ? undefined : startTimeout(attempt, timeoutMs);
  attempt.isHandlerRunning = true;
  attempt.runIn(replay.root, () => inSpan(task, attempt.signal, handler)).then(onOutput, onError);

  try {
    while (!attempt.hasEnded) {
      // Even if the handler has thrown, let running steps finish and commit. Otherwise the next try would repeat them.
      if (returned && replay.working.size === 0) {
        // A step that the handler has not awaited must still run before the task completes.
        if ("output" in returned && awaitsHandover(attempt)) break;
        attempt.end();
        return returned;
      }

      // The handler is idle if all its operations are waiting, or if the remaining operations can safely be
      // interrupted.
      const isIdle = replay.isWaiting || (!returned && (awaitsBackoff(attempt) || mayInterruptListeners(attempt)));
      if (!isIdle || children.isSending || outcomes.messageReaders > 0) {
        await changed.wait();
      } else if (awaitsHandover(attempt) && !hasRunningStep(replay.root)) {
        break;
      } else if (!(await holdSlotUntilChange(attempt))) {
        if (awaitsHandover(attempt)) break;
        replay.checkWaits();
        warnOfRestarts(attempt);
        parking = {
          waits: replay.waits,
          listensForMessages: replay.listening.length > 0,
          blocksChild: children.areBlocked,
        };
        attempt.interrupt("parked");
      }
    }

    if (!attempt.hasEnded) attempt.interrupt("shutdown");
    return attempt.failure ? { error: attempt.failure } : parking;
  } finally {
    clearTimeout(timer);
  }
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

function startTimeout(attempt: Attempt, ms: number): NodeJS.Timeout {
  attempt.timesOutAt = performance.now() + ms;
  return setTimeout(() => abortWith(attempt, new TimedOut(`the handler took longer than ${ms} ms`), "timed_out"), ms);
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

const timersMs = (waits: Wait[], now: number): number[] => waits.map(({ until = Infinity }) => until - now);

const asDelay = (ms: number): number => Math.max(0, Math.min(Math.round(ms), DELAY_MS_MAX));

/**
 * Lets a waiting task keep its slot for a while, because a quick outcome then needs no replay. Returns true as soon as
 * anything changes, and false if the task should be parked now.
 */
async function holdSlotUntilChange({ replay, changed, transport, outcomes, children }: Attempt): Promise<boolean> {
  const { count } = changed;
  const hasChanged = async (ms?: number): Promise<boolean> => (await changed.wait(ms)) || changed.count !== count;
  const wakesSoon = (): boolean => timersMs(replay.waits, replay.now()).some((ms) => ms <= HOLD_MS);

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

/** Releases the task, and tells the server which children, answers, events or timer should wake it. */
function park(attempt: Attempt, { waits, listensForMessages, blocksChild }: ParkRequest): Promise<void> {
  const tasks = waits.flatMap(({ children = [] }) => [...children]);
  const unanswered = waits.flatMap(({ question }) => question ?? []);
  const events = waits
    .flatMap(({ event }) => event ?? [])
    .map((name) => [name, attempt.inboxes.forName(name).knownNumber]);

  const { budgetWaitMs, hasQueued } = attempt.children;
  // A call whose child could not be created yet has no question, event, timer or child to wait for. Nothing would wake
  // the task for such a call, so set a timer.
  const awaitsCreation =
    tasks.length === 0 && waits.some(({ question, event, until }) => !question && !event && until === undefined);
  const lacksCapacity = awaitsCreation && (hasQueued || budgetWaitMs === 0);
  const creationMs = Math.min(budgetWaitMs || Infinity, lacksCapacity ? CAPACITY_POLL_MS : Infinity);

  const yieldMs = blocksChild ? Math.min(attempt.replay.attempt * YIELD_MS_PER_ATTEMPT, YIELD_MS_MAX) : 0;
  const sleepMs = timersMs(waits, attempt.replay.now())
    .map((ms) => (ms > HOLD_MS ? ms : Math.max(ms, yieldMs)))
    .reduce((first, ms) => Math.min(first, ms), creationMs);

  return attempt.send("release", {
    wake_at_first: true,
    wake_at_message: listensForMessages || undefined,
    tasks,
    unanswered,
    events: events.length > 0 ? Object.fromEntries(events) : undefined,
    sleep_ms: sleepMs === Infinity ? undefined : asDelay(sleepMs),
  });
}

async function complete(attempt: Attempt, output: unknown): Promise<void> {
  if (attempt.hasEarlierOutput && attempt.replay.outbox.sentChunks === 0) {
    // An earlier attempt may have left unfinished output in the stream. The server discards that output only when this
    // attempt sends a chunk, so send one.
    await attempt.send("stream_chunk", { part: { type: "step" }, idempotency_key: "end" });
  }
  // Send the values that `task.keep` has saved for later tasks of the conversation.
  await sendStates(attempt);
  await attempt.send("complete", { output });
}

async function fail(attempt: Attempt, error: unknown): Promise<void> {
  const { replay } = attempt;
  // Mark the failed operations, so that the next try runs them again. `failed[0]` is the operation that threw `error`,
  // if any. Its `exhausted` flag means that another try is pointless, for example because the step has used all its
  // retries.
  const { failed, possibleUndo } = replay.failures.prepareRetry(error, replay.root);
  const step = failed[0]?.name || undefined;

  const mayRunAgain = !isFatal(error) && !failed[0]?.state?.exhausted;
  if (mayRunAgain) attempt.unstoppedSteps.warnBeforeNextTry(failed);

  // A step that ran after the failure may have refunded a payment, which another try would not make again. The step
  // could also be harmless, such as a notification. So the task is tried again, unless the attempt is strict.
  if (possibleUndo && mayRunAgain) {
    if (attempt.isStrict) replay.failures.flagCleanups([possibleUndo]);
    attempt.warn({ ...stepAfterFailure(possibleUndo.name), step }, errorToJson(error, step));
  }
  await flush(attempt);

  if (error instanceof RetryLater) {
    warnIfRetryingForDays(attempt);
    await extendDeadline(attempt, error.afterMs);
    return attempt.send("release", { wake_at_first: true, sleep_ms: asDelay(error.afterMs) });
  }

  await attempt.transport.reportFailure(attempt, error);
  await attempt.send("fail", {
    error: failureToJson(error, step),
    retry: !isFatal(error),
    retry_in_ms: error instanceof Retry ? asDelay(error.afterMs) : undefined,
    exhausted: failed[0]?.state?.exhausted && !isFatal(error) ? true : undefined,
  });
}
