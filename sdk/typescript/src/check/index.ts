// Checks whether handlers can resume the tasks that are parked (waiting without a worker) on a server.
//
// A parked task resumes by replaying its handler against the recorded steps, so a code change can break it. The check
// replays each task without running its steps, and reports the result as a `Finding`.
//
// A *claim* is what a worker receives when it takes a task. It holds the task and its recorded steps. The check reads
// the claim that the next worker would get, but does not take the task.

import { pathOf } from "../client/http/api.js";
import { InvalidRequest, NotFound } from "../client/errors.js";
import { callHandler, type Registration } from "../worker/runtime/consumer.js";
import { canonicalName } from "../worker/runtime/pricing.js";
import { createWorkerTask } from "../worker/task.js";
import type { Claim } from "../worker/attempt/transport.js";
import { tolerateInterruptions } from "../worker/runtime/uncaught.js";
import { type AddedSteps, CheckAttempt, type ReadOnlyApi } from "./attempt.js";
import { type Finding, judge, OK, RESUMED, unreadable, unserved } from "./findings.js";

const REPLAYS_AT_ONCE = 16;

/** A task that is waiting and does not occupy a worker. */
interface ParkedTask {
  id: string;
  capability: string;
  version: number | null;
}

/**
 * One result of `TestServer.check`. The result identifies a parked task, and reports whether your new handler code can
 * resume that task.
 */
export type CheckedTask = ParkedTask & Finding;

interface StoppedReplay {
  attempt: CheckAttempt;
  deadline: number;
}

const nextClaim = (api: ReadOnlyApi, id: string): Promise<Claim> => api.request("GET", `${pathOf("tasks", id)}/replay`);

export class Check {
  readonly #queued: (() => void)[] = [];
  #activeReplays = 0;

  constructor(
    readonly registrations: Registration[],
    readonly added: AddedSteps,
    readonly timeoutMs: number,
  ) {}

  /** Returns a finding for each task that one of these clients is allowed to replay. */
  async run(apis: ReadOnlyApi[]): Promise<CheckedTask[]> {
    tolerateInterruptions();
    const parked = new Map<string, [ReadOnlyApi, ParkedTask]>();
    for (const api of apis) {
      for (const task of await api.list<ParkedTask>("/api/v1/queues/parked")) parked.set(task.id, [api, task]);
    }
    return Promise.all(
      [...parked.values()].map(async ([api, task]) => ({ ...task, ...(await this.#check(api, task)) })),
    );
  }

  async #check(api: ReadOnlyApi, { id, capability, version }: ParkedTask): Promise<Finding> {
    const sameCapability = this.registrations.filter(
      (registration) => canonicalName(registration.capability) === canonicalName(capability),
    );
    const matching = sameCapability.find((registration) =>
      [null, registration.version, ...(registration.continues ?? [])].includes(version),
    );
    if (!matching) return unserved(capability, version, sameCapability.length > 0);

    try {
      const stopped = await this.#withReplayLimit(() => this.#replay(api, id, matching));
      return stopped ? await this.#judge(api, stopped, matching) : OK;
    } catch (error) {
      if (error instanceof NotFound) return RESUMED;
      if (error instanceof InvalidRequest) return unreadable(error);
      throw error;
    }
  }

  async #withReplayLimit<T>(work: () => Promise<T>): Promise<T> {
    this.#activeReplays += 1;
    if (this.#activeReplays > REPLAYS_AT_ONCE) await new Promise<void>((resolve) => this.#queued.push(resolve));
    try {
      return await work();
    } finally {
      this.#activeReplays -= 1;
      this.#queued.shift()?.();
    }
  }

  async #replay(api: ReadOnlyApi, id: string, registration: Registration): Promise<StoppedReplay | undefined> {
    const claim = await nextClaim(api, id);
    // Skip a task that has saved no progress, either as step records or as a checkpoint. Nothing can diverge, and
    // the check would run the whole handler for no purpose.
    if (!claim.records && !claim.checkpoint) return undefined;
    const attempt = new CheckAttempt(api, claim, this.added);
    await attempt.start(() => callHandler(registration, createWorkerTask(attempt)));
    const deadline = performance.now() + this.timeoutMs;
    await attempt.untilStopped(deadline);
    return { attempt, deadline };
  }

  /**
   * Returns the finding for a replay that has stopped. This method mostly waits, so it does not count against
   * `REPLAYS_AT_ONCE`.
   */
  async #judge(
    api: ReadOnlyApi,
    { attempt, deadline }: StoppedReplay,
    { isStrict = false }: Registration,
  ): Promise<Finding> {
    await attempt.awaitOtherBranches(deadline);
    const finding = judge(attempt, isStrict);
    attempt.interrupt("parked", { isLost: true });
    // Before reporting a problem, make sure that no worker has resumed the task during the check. If one has, the
    // finding may be false, because reads may have been rejected.
    const hasResumed = finding !== OK && (await nextClaim(api, attempt.task.id)).attempt !== attempt.claim.attempt;
    return hasResumed ? RESUMED : finding;
  }
}
