// A read-only attempt (one run of a handler) for `muster-agents check`. It replays a waiting task with new handler
// code, using the records in which the server has stored the outcome of each operation. It runs no step, sends nothing,
// and stops where the records end.
//
// The handler stops at each step, sleep or wait that has no finished record. findings.ts then examines where the
// handler stopped, and which records it did not reach.

import { Api } from "../client/http/api.js";
import { MusterError } from "../client/errors.js";
import { hasEndedInCheckpoint } from "../old-records/checkpoints.js";
import { Attempt } from "../worker/attempt/attempt.js";
import { isFinished, isOpen, ROOT, STARTED_CHILD_PREFIX, type StepRecord } from "../worker/replay/records.js";
import type { Operation, Scope, Wait } from "../worker/replay/scope.js";
import type { Claim, UsageResponse } from "../worker/attempt/transport.js";

/**
 * How long a real worker keeps a waiting task before it hands the task back to the server. The check uses the same
 * limit when it waits for a sleep, or for parallel branches of the handler.
 */
const HOLD_MS = 2_000;

/** A mock result for each step that the new code has added, by step name. */
export type AddedSteps = ReadonlyMap<string, unknown>;

export class ReadOnlyApi extends Api {
  override async request<T>(method: string, path: string, body?: object): Promise<T> {
    // Creating a signed URL is allowed, because it stores nothing.
    if (/^\/api\/v1\/files\/[^/]+\/url\b/.test(path)) return super.request(method, path, body);
    if (method !== "GET") {
      throw new MusterError(
        "this request was blocked, because `muster-agents check` must not change data on the server",
        "read_only",
      );
    }

    // Hide the steering messages that users have sent to the task. An unread message would make the handler do new
    // work.
    return path.endsWith("?steering=true") ? ([] as T) : super.request(method, path);
  }
}

export const hasFunction = ({ operation: { kind } }: Scope): boolean => kind === "step" || kind === "branch";

function mustBeReached(record: StepRecord): boolean {
  // Three kinds of record are optional: a message from the user, a record that an earlier replay has already skipped
  // (`left_behind`), and an operation that may have run in response to a failure (`cleanup`, `reverses_nothing`). The
  // next try may not fail, and would then skip that operation.
  if (record.kind === "message" || record.left_behind || record.cleanup || record.state?.reverses_nothing) return false;
  // A record with this prefix only stores the id of a background task from `task.start`. It belongs to no operation, so
  // a replay never reaches it.
  if (record.key.startsWith(STARTED_CHILD_PREFIX)) return false;
  return isOpen(record) || record.state?.idempotency_key !== undefined || isFinished(record);
}

export class CheckAttempt extends Attempt {
  override readonly isCheck = true;
  hasReturned = false;
  error: Error | undefined;
  readonly #added: AddedSteps;
  readonly #stops: Scope[] = [];

  constructor(api: ReadOnlyApi, claim: Claim, added: AddedSteps) {
    super({ api, needsSlot: true, send: () => Promise.resolve(), reportFailure: () => {} }, claim);
    this.#added = added;
  }

  override reportUsage(): Promise<UsageResponse> {
    return Promise.resolve({ wait_ms: 0, is_spent: false });
  }

  /** The operations at which the handler's branches have stopped. */
  get stops(): Scope[] {
    return this.#stops.filter((scope) => scope.parent?.open.has(scope));
  }

  /** Whether the handler has ended, or all its operations wait. */
  get hasStopped(): boolean {
    return this.#isOver || (this.replay.isWaiting && this.replay.waits.length === this.stops.length);
  }

  /** The records that the handler has yet to reach, excluding those inside steps. */
  get unreached(): StepRecord[] {
    const { replay } = this;
    const races = this.stops.flatMap(({ path }) => path.filter(({ operation }) => operation.kind === "race"));
    return [...new Set([ROOT, ...races.map(({ key }) => key)])]
      .flatMap((key) => replay.records.inside(key))
      .filter((record) => !replay.hasReached(record.key) && mustBeReached(record));
  }

  async start(handler: () => Promise<unknown>): Promise<void> {
    await this.load();
    void this.#handle(handler);
  }

  /** Waits until the handler has stopped or the deadline has passed. `deadline` is a time of `performance.now()`. */
  async untilStopped(deadline: number): Promise<void> {
    while (!this.hasStopped && performance.now() < deadline) await this.changed.wait(deadline - performance.now());
  }

  /**
   * Waits for parallel branches of the handler that are still running their own code, outside any operation. Such a
   * branch may yet reach the remaining records.
   */
  async awaitOtherBranches(deadline: number): Promise<void> {
    while (!this.#isOver && this.unreached.length > 0 && performance.now() < deadline) {
      if (!(await this.changed.wait(HOLD_MS))) return;
      await this.untilStopped(deadline);
    }
  }

  /**
   * Prevents steps from running. `Attempt` calls both the handler and each step's function through this method. This
   * override still runs the handler, but for a step it returns the step's mock result.
   */
  override runIn<T>(scope: Scope, work: () => T): T {
    return hasFunction(scope) ? (this.#added.get(scope.label) as T) : super.runIn(scope, work);
  }

  override operation<T>(
    operation: Operation,
    work: (scope: Scope, record: StepRecord | undefined) => Promise<T>,
    within?: Scope,
  ): Promise<T> {
    const workOrStop: typeof work = (scope, record) => {
      // Questions and calls are not stopped here, because they must first be compared with their records. `wait` stops
      // them.
      const needsStop = hasFunction(scope) || operation.kind === "sleep" || operation.kind === "event";
      return needsStop && !isFinished(record) && !this.#mayContinue(scope)
        ? this.#stop(scope, {})
        : work(scope, record);
    };

    return super.operation(operation, workOrStop, within);
  }

  override wait(scope: Scope, wait: Wait, condition: () => unknown): Promise<void> {
    return this.#mayContinue(scope) ? super.wait(scope, wait, condition) : this.#stop(scope, wait);
  }

  get #isOver(): boolean {
    return this.hasEnded || ((this.hasReturned || this.error !== undefined) && this.replay.working.size === 0);
  }

  /**
   * Whether an operation that has no finished record may still run to its end. If the result is false, the handler's
   * branch stops at that operation.
   */
  #mayContinue(scope: Scope): boolean {
    if (scope.isRestored) return hasEndedInCheckpoint(scope);
    const { kind, digest } = scope.operation;
    const isAdded = kind === "step" && this.#added.has(scope.label);
    // The `digest` of a sleep is its duration in milliseconds.
    const isShort = kind === "sleep" && Number(digest) <= HOLD_MS;
    return (isAdded || isShort) && this.unreached.length > 0;
  }

  /**
   * Stops a branch at this operation. The promise never resolves. It rejects when the attempt ends, or when a race that
   * contains the operation ends.
   */
  #stop(scope: Scope, wait: Wait): Promise<never> {
    this.#stops.push(scope);
    return super.wait(scope, wait, () => false) as Promise<never>;
  }

  async #handle(handler: () => Promise<unknown>): Promise<void> {
    try {
      await this.runIn(this.replay.root, handler);
      this.hasReturned = true;
    } catch (error) {
      if (!this.hasEnded) this.checkThrown(this.replay.root, error);
      this.error = error instanceof Error ? error : new Error(String(error));
    }
    this.changed.notify();
  }
}
