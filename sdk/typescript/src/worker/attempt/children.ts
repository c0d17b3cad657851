// Creates the child tasks of an attempt (one run of a handler), in batches. A child stays queued here while the task is
// at the server's limit on open children, or while a budget cannot cover the child's price.
//
// A worker has a fixed number of slots, and each running task occupies one. A parent that waits for its child may
// occupy the very slot that the child needs. The class detects this case, so that the parent can be parked (released
// while it waits).

import { setTimeout as sleep } from "node:timers/promises";
import { pathOf } from "../../client/http/api.js";
import { Conflict, InvalidRequest, type MusterError, NotFound, Unauthorized } from "../../client/errors.js";
import { agentId, isDid } from "../../client/tasks/targets.js";
import type { Fields } from "../../client/values.js";
import type { Attempt } from "./attempt.js";
import { noteNoChild, noteRequest } from "../replay/call-records.js";
import { checkedDepth, checkedJson } from "../replay/encoding.js";
import { throwFatalIfPermanent, NoDeal } from "../errors.js";
import type { Child } from "./outcomes.js";

const BATCH_MAX = 100;
/**
 * The size limit of one request that creates children. A batch can exceed the limit by its last child, because children
 * are added until the limit is reached.
 */
const BATCH_CHARS = 128 * 1024;
/**
 * If a call is aborted before its child has been recorded, the child is cancelled with this reason. If the call runs
 * again and finds a child with this reason, it creates a new child.
 */
const ABANDONED_REASON = "its call was abandoned";
/**
 * How often a task that occupies a slot checks whether its children can start. Most waiting tasks are parked sooner.
 */
const WATCH_MS = 2_500;
/** A parent that can be parked leaves its slot at once. One that stays for this long may be waiting for ever. */
const BLOCKED_MS_MAX = 300_000;
/**
 * A task that has been resumed makes its first check after this shorter delay. A parent that polls with short sleeps
 * may leave the worker before `WATCH_MS` has passed, and so would never make a check. Several such parents could then
 * occupy the worker one after another, and their children would never run.
 */
const FIRST_WATCH_MS = 100;
/** How often a task that cannot be parked retries a child whose price did not fit the budget. */
const BUDGET_POLL_MS = 5_000;

// A request to create one child task. A new child can continue the work of an earlier child, such as one that was
// cancelled. In that case, `request.record` is the number of the record that describes the earlier child.
export interface ChildCreation {
  request: { task: Fields; record: number | undefined };
  recordKey: string;
  /** Writes the call's record with the status `running`. */
  writeRunning: () => void;
  /** Whether the child is still needed. */
  isNeeded(): boolean;
  done(outcome: Child | Error): void;
}

export interface CreationResult {
  child?: Child;
  refusal?: Fields & { reason: string; message?: string; wait_ms?: number };
}

const REFUSAL_CLASSES = new Map<string, typeof MusterError>([
  ["not_found", NotFound],
  ["forbidden", Unauthorized],
  ["task_ended", Conflict],
]);

/** Returns whether a refusal says that a deal has ended, or that its seller is gone. */
function endsDeal({ reason, field }: NonNullable<CreationResult["refusal"]>): boolean {
  // Erasing a seller also deletes its agreements.
  if (["not_found", "forbidden"].includes(reason)) return field === "provider_agent_id" || field === "agreement_id";
  return ["agreement_expired", "agreement_withdrawn", "agent_unavailable", "capability_mismatch"].includes(reason);
}

export function refusalError(
  refusal: CreationResult["refusal"] = { reason: "internal_error" },
  task: Fields = {},
): MusterError | NoDeal {
  if (task.agreement_id && endsDeal(refusal)) {
    return new NoDeal(refusal.message ?? refusal.reason);
  }
  const Class = REFUSAL_CLASSES.get(refusal.reason) ?? InvalidRequest;
  return new Class(refusal.message ?? refusal.reason, refusal.reason, refusal);
}

/**
 * Returns how long to wait before asking again for a child whose price exceeds the remaining budget. Returns 0 if the
 * server did not ask for a wait.
 *
 * A budget can be configured to fail instead of waiting. This function then fails the task in a way that the handler
 * cannot catch. If the handler could catch the error, a later refund might let the same call succeed in a replay, and
 * the replay would take a different path.
 */
export function budgetWaitMs(attempt: Attempt, refusal: CreationResult["refusal"]): number {
  if (refusal?.reason === "budget_spent" && refusal.wait_ms === undefined) attempt.failWith(refusalError(refusal));
  return refusal?.wait_ms ?? 0;
}

export const hasEnded = ({ status }: Child): boolean => status !== "pending" && status !== "in_progress";

export class Children {
  /**
   * How long the task may sleep while children are waiting for a budget, or 0 if no child is waiting. The server may
   * wake the task sooner.
   */
  budgetWaitMs = 0;
  readonly #overBudget: ChildCreation[] = [];
  readonly #attempt: Attempt;
  #queue: ChildCreation[] = [];
  /** How many more open children the server allows. The number is unknown until the server rejects a child. */
  #capacity = Infinity;
  #endedCount = 0;
  readonly #idsByDid = new Map<string, Promise<string>>();
  #lookups = 0;
  #isCreating = false;
  #isWatching = false;
  /** The children that could not start at the last check, but might start if this task were parked. */
  #blockedChildIds = new Set<string>();

  constructor(attempt: Attempt) {
    this.#attempt = attempt;
  }

  /** Whether a request is in flight, or about to be. */
  get isSending(): boolean {
    return this.#isCreating || this.#lookups > 0;
  }

  /**
   * Whether some children have yet to be created. If `isSending` is false, the reason is that the task has reached its
   * limit on open children.
   */
  get hasQueued(): boolean {
    return this.#queue.length > 0;
  }

  /**
   * Whether this attempt is waiting for a child that cannot start. The child may need the slot that the attempt
   * occupies.
   */
  get areBlocked(): boolean {
    return this.#blockedChildIds.size > 0 && this.#awaitedChildIds().some((child) => this.#blockedChildIds.has(child));
  }

  /** Starts polling the server to keep `areBlocked` up to date. */
  watch(): void {
    if (this.#isWatching || this.#attempt.isCheck) return;
    this.#isWatching = true;
    void this.#watch();
  }

  create(creation: ChildCreation): void {
    // Validate the request now. It is sent later in a batch, and an error at that point would not reach the caller.
    const request = checkedJson("a child's options", creation.request) as ChildCreation["request"];
    checkedDepth("a child's input and options", request.task);

    const provider = request.task.provider_agent_id;
    if (isDid(provider)) return void this.#createForDid(provider, { ...creation, request });
    this.#queue.push({ ...creation, request });
    this.#startSending();
  }

  onChildEnded(): void {
    this.#endedCount += 1;
    this.#capacity += 1;
    this.#startSending();
  }

  /** Repeats the requests that a budget or the limit on open children has held back. */
  askAgain(): void {
    this.#capacity = Infinity;
    this.#requeueOverBudget();
  }

  forgetBlocked(): void {
    this.#blockedChildIds.clear();
  }

  async #createForDid(did: string, creation: ChildCreation): Promise<void> {
    const lookup = this.#idsByDid.get(did) ?? agentId(this.#attempt.api, did).catch(throwFatalIfPermanent);
    this.#idsByDid.set(did, lookup);
    this.#lookups += 1;

    try {
      creation.request.task.provider_agent_id = await lookup;
      this.create(creation);
    } catch (error) {
      this.#idsByDid.delete(did);
      creation.done(error as Error);
    }

    this.#lookups -= 1;
    this.#attempt.changed.notify();
  }

  #awaitedChildIds(): string[] {
    return this.#attempt.replay.waits.flatMap(({ children = [] }) => [...children]);
  }

  async #watch(): Promise<void> {
    const attempt = this.#attempt;
    const { replay } = attempt;
    const pause = (ms: number): Promise<void> => sleep(ms, undefined, { ref: false });
    await pause(FIRST_WATCH_MS);
    if (attempt.hasEnded) return;

    // `replay.waits` lists what the handler's operations wait for, and `until` is the end of a timer.
    // `replay.listening` lists the `task.messages` loops, which wait for a message from the user.
    const wakesSoon = replay.waits.some(({ until = Infinity }) => until < replay.now() + WATCH_MS);
    if (replay.attempt === 1 || !(wakesSoon || replay.listening.length > 0)) await pause(WATCH_MS);

    let lastUnblockedMs = replay.now();
    for (; !attempt.hasEnded; await pause(WATCH_MS)) {
      await attempt.keeping.untilThawed();
      if (!this.areBlocked) lastUnblockedMs = replay.now();
      else if (replay.now() > lastUnblockedMs + BLOCKED_MS_MAX) attempt.warn("child_blocked");

      // If the request fails, the next round repeats it.
      if (this.#awaitedChildIds().length > 0) await this.#refreshBlocked().catch(() => {});
    }
  }

  async #refreshBlocked(): Promise<void> {
    const { api, task, transport, changed } = this.#attempt;
    const path = `${pathOf("tasks", task.id)}/children/queued`;
    // `for_rule` lists the children that cannot start because of a limit that is configured on the server. `for_worker`
    // lists the children that wait for a free worker. Releasing this task helps the `for_worker` children only if this
    // worker is full.
    const queued = await api.request<{ for_rule: string[]; for_worker: string[] }>("GET", path);
    this.#blockedChildIds = new Set([...queued.for_rule, ...(transport.needsSlot ? queued.for_worker : [])]);
    if (this.areBlocked) changed.notify();
  }

  #waitForBudget(creation: ChildCreation, ms: number): void {
    if (this.#overBudget.length === 0) void this.#retryOverBudget();
    this.#overBudget.push(creation);
    this.budgetWaitMs = Math.min(ms, this.budgetWaitMs || ms);
  }

  async #retryOverBudget(): Promise<void> {
    await sleep(BUDGET_POLL_MS, undefined, { ref: false });
    if (!this.#attempt.hasEnded) this.#requeueOverBudget();
  }

  #requeueOverBudget(): void {
    this.#queue = [...this.#overBudget.splice(0), ...this.#queue];
    this.budgetWaitMs = 0;
    this.#startSending();
  }

  #startSending(): void {
    if (this.#isCreating || this.#queue.length === 0 || this.#capacity <= 0 || this.#attempt.keeping.isFrozen) return;
    this.#isCreating = true;
    // Tell the supervisor that a request is being sent. Otherwise the supervisor might park the task now, and the
    // request would be dropped.
    this.#attempt.changed.notify();
    // The microtask lets all calls that start together join the same batch.
    queueMicrotask(() => void this.#sendAll());
  }

  async #sendAll(): Promise<void> {
    for (let batch = this.#takeBatch(); batch.length > 0 && !this.#attempt.hasEnded; batch = this.#takeBatch()) {
      const needed = await this.#storeRecords(batch);
      if (needed.length === 0) continue;
      await this.#send(needed).catch((error: Error) => needed.forEach((creation) => creation.done(error)));
    }
    this.#isCreating = false;
    this.#attempt.changed.notify();
  }

  #takeBatch(): ChildCreation[] {
    const batch: ChildCreation[] = [];
    for (let chars = 0; batch.length < Math.min(BATCH_MAX, this.#capacity) && chars < BATCH_CHARS;) {
      const next = this.#queue.shift();
      if (!next) break;
      if (!next.isNeeded()) continue;
      batch.push(next);
      chars += JSON.stringify(next.request).length;
    }
    return batch;
  }

  /** Returns the children that are still needed once the server has their calls' records. */
  async #storeRecords(batch: ChildCreation[]): Promise<ChildCreation[]> {
    const { records } = this.#attempt.replay;
    for (const { recordKey, writeRunning } of batch) noteRequest(records, recordKey, writeRunning);
    await this.#attempt.storeRecords();
    if (this.#attempt.hasEnded) return [];

    for (const creation of batch) if (!creation.isNeeded()) noteNoChild(records, creation.recordKey);
    return batch.filter((creation) => creation.isNeeded());
  }

  async #send(batch: ChildCreation[]): Promise<void> {
    const { api, task, outcomes, replay } = this.#attempt;
    const endedCountBefore = this.#endedCount;
    this.#capacity -= batch.length;
    const children = batch.map(({ request }) => request);
    const results = await api.request<CreationResult[]>("POST", `${pathOf("tasks", task.id)}/children`, { children });

    const deferred: ChildCreation[] = [];
    for (const [index, creation] of batch.entries()) {
      const { child, refusal } = results[index] ?? {};
      if (child) this.#attempt.seen.child_id = child.id;
      if (refusal?.setting === "limits.open_children_max" && refusal.limit !== 0) {
        deferred.push(creation);
      } else if (!child) {
        this.#capacity += 1;
        const ms = creation.isNeeded() ? budgetWaitMs(this.#attempt, refusal) : 0;
        if (ms > 0) {
          this.#waitForBudget(creation, ms);
        } else {
          noteNoChild(replay.records, creation.recordKey);
          creation.done(refusalError(refusal, creation.request.task));
        }
      } else if (child.status === "cancelled" && (child.error as Fields | null)?.message === ABANDONED_REASON) {
        this.#capacity += 1;
        // The idempotency key belongs to an abandoned child. Extend the key, so that the server creates a new child.
        creation.request.task.key = `${String(creation.request.task.key)}+`;
        this.#queue.unshift(creation);
      } else if (creation.isNeeded() || this.#attempt.hasEnded) {
        creation.done(child);
        if (hasEnded(child)) outcomes.childEnded(child);
      } else {
        // The call was aborted while its child was being created. No record links the child to the call, so the server
        // will not cancel the child automatically.
        noteNoChild(replay.records, creation.recordKey);
        await api.request("POST", `${pathOf("tasks", child.id)}/cancel`, { reason: ABANDONED_REASON }).catch(() => {});
      }
    }

    if (deferred.length === 0) return;
    this.#queue = [...deferred, ...this.#queue];
    // The server refused some children, so the task was at its limit on open children. The only free capacity comes
    // from children that ended while the request was in flight.
    this.#capacity = this.#endedCount - endedCountBefore;
  }
}
