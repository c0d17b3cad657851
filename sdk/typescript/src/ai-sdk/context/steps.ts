// Records what an agent's tools and callbacks change in `toolsContext` and `runtimeContext`. Makes the same changes in a
// replay, which creates new contexts and skips the finished steps.
//
// Only a context's data is stored: plain objects, arrays, maps, sets and dates. Class instances, and the variables that
// a tool has captured, are only compared. A change to one of those is a loss. The record names it without its value, and
// a replay that skips the tool stops. `tracker.ts` decides which step has made which change.

import { AsyncLocalStorage, createHook, executionAsyncResource } from "node:async_hooks";
import { setImmediate as nextTurn } from "node:timers/promises";
import type { ToolSet } from "ai";
import { type Attempt, currentContext } from "../../worker/attempt/attempt.js";
import { ReplayDiverged } from "../../worker/errors.js";
import { isFinished, type StepRecord } from "../../worker/replay/records.js";
import type { Scope } from "../../worker/replay/scope.js";
import { currentRun } from "../run.js";
import { CODE, type Roots } from "./changes.js";
import { Reach } from "./reach.js";
import { type Call, type RecordedChanges, Tracker } from "./tracker.js";

/** The longest wait for recorded steps to be replayed. A new version of the code may no longer run such a step. */
const REPLAY_MS_MAX = 1_000;

interface AttemptState {
  tracker: Tracker;
  /** For each scope's key, the `order` of the last record with changes inside it that new calls still wait for. */
  awaitedOrders: Map<string, number>;
}

interface TrackedCall {
  tracker: Tracker;
  call: Call;
}

const states = new WeakMap<Attempt, AttemptState>();
const currentCall = new AsyncLocalStorage<TrackedCall>();
/** The call that has created each promise, timer or request. */
const creators = new WeakMap<object, TrackedCall>();
let observationCount = 0;

// Looks for edits before and after each piece of a call's code, because the edits in between are that call's own. The
// hook slows down every promise, so it is enabled only while it is needed.
const observer = createHook({
  init(_id, _type, _triggerId, resource: object) {
    const creator = currentCall.getStore();
    if (creator) creators.set(resource, creator);
  },
  before() {
    executingCall()?.tracker.lookIfParallel(undefined);
    trackerOfExecutingHandler()?.lookAroundHandler(false);
  },
  after() {
    const executing = executingCall();
    executing?.tracker.lookIfParallel(executing.call);
    trackerOfExecutingHandler()?.lookAroundHandler(true);
  },
});

const executingCall = (): TrackedCall | undefined => creators.get(executionAsyncResource());

/** All code of an attempt that is outside its agents counts as the handler's. */
function trackerOfExecutingHandler(): Tracker | undefined {
  const attempt = currentContext.getStore()?.attempt;
  return attempt && !currentRun.getStore() ? states.get(attempt)?.tracker : undefined;
}

function stateOf(attempt: Attempt): AttemptState {
  const state = states.get(attempt) ?? { tracker: new Tracker(new Reach(attempt.handler)), awaitedOrders: new Map() };
  states.set(attempt, state);
  return state;
}

async function observing<Result>(work: () => Promise<Result>): Promise<Result> {
  observationCount += 1;
  observer.enable();
  try {
    return await work();
  } finally {
    observationCount -= 1;
    if (observationCount === 0) observer.disable();
  }
}

/**
 * Runs an agent. If its tools have captured variables, the observer must see the handler's own edits to them. It does
 * not see code that began to await before it was enabled, so it is enabled for the whole run.
 */
export function observingHandler<Result>(
  attempt: Attempt,
  tools: ToolSet,
  work: () => Promise<Result>,
): Promise<Result> {
  const { tracker } = stateOf(attempt);
  return Object.values(tools).some(({ execute }) => tracker.tracks({ [CODE]: execute })) ? observing(work) : work();
}

/** Run the step's function through `track`, and call `restore` when the step has ended. */
export class TrackedStep {
  readonly #state: AttemptState;
  readonly #call: Call;
  #hasRun = false;

  constructor(
    readonly attempt: Attempt,
    name: string,
    roots: Roots,
  ) {
    this.#state = stateOf(attempt);
    const outer = currentCall.getStore();
    const parent = outer?.tracker === this.#state.tracker ? outer.call : undefined;
    this.#call = { key: "", name, roots, parent, slots: new Set() };
  }

  async track<Result>(work: () => Promise<Result>): Promise<Result> {
    const { attempt } = this;
    const { tracker } = this.#state;
    const call = this.#call;
    this.#hasRun = true;
    if (!tracker.tracks(call.roots)) return work();

    const scope = attempt.scope();
    call.key = scope.key;
    delete scope.state.context_changes;
    await this.#awaitRecordedChanges(scope.parent ?? attempt.replay.root);

    tracker.begin(call, executingCall()?.call);
    const workUntilCommittable = async (): Promise<Result> => {
      let hasFailed = true;
      try {
        // The observer sees a call's code only from its first `await` on.
        await Promise.resolve();
        const result = await work();
        // Later records will include this call's changes, so this call must be recorded before them.
        await attempt.changed.until(() => attempt.hasEnded || attempt.replay.mayCommit(scope));
        hasFailed = false;
        return result;
      } finally {
        this.#record(scope, hasFailed);
      }
    };
    return observing(() => currentCall.run({ tracker, call }, workUntilCommittable));
  }

  /** Does nothing unless the step was skipped. A step that has failed has changes too. */
  restore(record: StepRecord | undefined): void {
    if (this.#hasRun || this.attempt.hasEnded || !isFinished(record)) return;
    const text = record.state?.context_changes;
    if (!text) return;

    this.#call.key = record.key;
    const recorded = JSON.parse(text) as RecordedChanges;
    this.#failingTask(() => this.#state.tracker.restore(this.#call, recorded));
  }

  #record(scope: Scope, hasFailed: boolean): void {
    const { lastOrder } = this.attempt.replay.records;
    const active = executingCall()?.call;
    const recorded = this.#failingTask(() => this.#state.tracker.end(this.#call, active, lastOrder, hasFailed));
    if (recorded.changes.length > 0) scope.state.context_changes = JSON.stringify(recorded);
  }

  /** A divergence must end the attempt even if the handler catches errors. */
  #failingTask<Result>(work: () => Result): Result {
    try {
      return work();
    } catch (error) {
      if (error instanceof ReplayDiverged) this.attempt.failWith(error);
      throw error;
    }
  }

  /** Makes a new step wait until the recorded steps that ran in parallel have restored their changes. */
  async #awaitRecordedChanges(parent: Scope): Promise<void> {
    const { awaitedOrders } = this.#state;
    if (!awaitedOrders.has(parent.key)) {
      const withChanges = this.attempt.replay.records.inside(parent.key).filter(({ state }) => state?.context_changes);
      const lastOrder = withChanges.filter(isFinished).reduce((last, { order }) => Math.max(last, order ?? 0), 0);
      awaitedOrders.set(parent.key, lastOrder);
    }

    const deadline = performance.now() + REPLAY_MS_MAX;
    while (parent.lastOrder < (awaitedOrders.get(parent.key) ?? 0) && performance.now() < deadline) {
      await this.attempt.changed.wait(deadline - performance.now());
    }
    // A step restores its changes a few promise jobs after it has ended.
    if (awaitedOrders.get(parent.key)) await nextTurn();
    awaitedOrders.set(parent.key, 0);
  }
}
