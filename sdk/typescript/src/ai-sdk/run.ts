// The state of one call of `run()`, with helpers to run its steps and write their output. A step is a function whose
// result is recorded for replays. A quiet run writes no output to the task's stream.

import { AsyncLocalStorage } from "node:async_hooks";
import { randomBytes } from "node:crypto";
import type { ModelMessage, StepResult, TimeoutConfiguration, ToolSet } from "ai";
import type { Part } from "../client/values.js";
import type { Attempt } from "../worker/attempt/attempt.js";
import { libraryFatal } from "../worker/errors.js";
import { recordsNamed, step, type StepOptions } from "../worker/operations/steps.js";
import type { StepRecord } from "../worker/replay/records.js";
import { attempts, type WorkerTask } from "../worker/task.js";
import { asJson, ToolCallTracker } from "./calls.js";
import { CODE, type Roots } from "./context/changes.js";
import { TrackedStep } from "./context/steps.js";
import { watchingDirectCalls } from "./direct-calls.js";
import { msLeft } from "./limits.js";
import type { Cost } from "./usage.js";

/**
 * Specifies who can approve tool calls. If the value is "owner", your staff or backend must approve, and the end user
 * cannot.
 */
export type Approver = "client" | "owner" | "customer" | "provider";

/** The options that a run inside another run inherits, or that depend on such an outer run. */
interface InheritedOptions {
  approver?: Approver | undefined;
  quiet?: boolean | undefined;
  cost?: Cost | undefined;
  acceptTruncated?: boolean | undefined;
}

export const currentRun = new AsyncLocalStorage<AgentRun>();

export class AgentRun {
  readonly attempt: Attempt;
  readonly approver: Approver;
  readonly cost: Cost | undefined;
  readonly acceptsTruncated: boolean;
  readonly isQuiet: boolean;
  readonly isInStep: boolean;
  readonly signal: AbortSignal;
  /** Aborts when the run's steps have used up its `timeout`, in all attempts. */
  readonly timeoutSignal: AbortSignal;
  readonly calls = new ToolCallTracker();
  /** The user's unwrapped tools for the AI SDK's current call. An agent's `prepareCall` may change them. */
  tools: ToolSet = {};
  /** The `toolsContext` and `runtimeContext` that the AI SDK currently passes to tools and callbacks. */
  contexts: Roots = {};
  /** The `timeout` setting of the AI SDK's current call. An agent's `prepareCall` may change it. */
  timeout: TimeoutConfiguration<ToolSet> | undefined;
  /** The AI SDK's steps (model responses) before the newest question. Its current call does not know them. */
  readonly stepsBeforeQuestion: StepResult<ToolSet>[] = [];
  /** How many steps with each name and id have run the application's code. */
  readonly #stepCounts = new Map<string, number>();
  readonly #running = new Set<Promise<unknown>>();
  readonly #timeoutController = new AbortController();
  readonly #scopeKey: string;
  #id = "";
  #failure: { error: unknown } | undefined;

  constructor(
    readonly task: WorkerTask<unknown>,
    { approver, quiet, cost, acceptTruncated }: InheritedOptions,
  ) {
    const attempt = attempts.get(task.signal);
    if (!attempt) throw libraryFatal("the first argument of run() must be the task that the handler received");
    const current = currentRun.getStore();
    const outer = current?.attempt === attempt ? current : undefined;

    this.attempt = attempt;
    this.approver = approver ?? outer?.approver ?? "client";
    this.cost = cost ?? outer?.cost;
    this.acceptsTruncated = acceptTruncated ?? outer?.acceptsTruncated ?? false;
    this.isQuiet = quiet ?? outer !== undefined;
    this.#scopeKey = attempt.scope().key;
    this.isInStep = attempt.scope() !== attempt.replay.root;
    this.signal = this.isInStep ? task.stepSignal() : task.signal;
    this.timeoutSignal = this.#timeoutController.signal;
  }

  /**
   * Generates and records a random id for this run. Every later step of the run includes that id in its own id.
   * `identity` is passed as the arguments of this first step, so that a replay can tell parallel runs apart.
   */
  async begin(identity: unknown[]): Promise<void> {
    this.#id = (await step(this.attempt, { name: "agent" }, () => randomBytes(6).toString("hex"), identity)) as string;
  }

  /**
   * Runs a step, unless an earlier step of this run has failed. In that case, the earlier error is rethrown. This is
   * needed because the AI SDK continues after an error: it either passes the error to the model or ignores it.
   */
  async step<Result>(options: StepOptions, work: () => Promise<Result>): Promise<Result> {
    this.throwIfFailed();
    const id = `${this.#id}:${options.id ?? ""}`;
    // The AI SDK's own timer has stopped when it calls the last callback.
    const isLast = /^(experimental_)?on(End|Finish)$/.test(options.name);
    const running = step(this.attempt, { ...options, id }, isLast ? work : () => this.#withinTimeout(work), []);
    this.#running.add(running);

    try {
      return (await running) as Result;
    } catch (error) {
      this.#failure ??= { error };
      throw error;
    } finally {
      this.#running.delete(running);
    }
  }

  /** Only a step that really runs can time out. A replay thus gets as far as the earlier attempts did. */
  async #withinTimeout<Result>(work: () => Promise<Result>): Promise<Result> {
    const ms = msLeft(this.timeout, () => this.#records(), this.attempt.replay.records);
    if (ms === undefined) return work();

    const expire = (): void =>
      this.#timeoutController.abort(new DOMException("the timeout has expired", "TimeoutError"));
    if (ms <= 0) expire();
    const timer = setTimeout(expire, Math.max(ms, 0));
    try {
      return await work();
    } finally {
      clearTimeout(timer);
    }
  }

  /** Like `step`, for the tool or callback `code`. A replay restores its changes to the contexts. */
  async trackedStep<Result>(
    { code, ...options }: { name: string; id: string; code: unknown },
    work: () => Promise<Result>,
  ): Promise<Result> {
    const operationName = `step:${options.name}@${this.#id}:${options.id}`;
    const position = (this.#stepCounts.get(operationName) ?? 0) + 1;
    this.#stepCounts.set(operationName, position);
    const record = recordsNamed(this.attempt, operationName).find(({ key }) => key.endsWith(`#${position}`));
    const tracked = new TrackedStep(this.attempt, options.name, { ...this.contexts, [CODE]: code });

    this.throwIfFailed();
    try {
      return await this.step(options, () =>
        watchingDirectCalls(this.attempt, { ownCallCount: 0 }, () => tracked.track(work)),
      );
    } finally {
      tracked.restore(record);
    }
  }

  /**
   * Waits for the running steps. Steps may still be running after an abort, because the AI SDK then ends without
   * waiting for its models and tools.
   */
  async awaitSteps(): Promise<void> {
    await Promise.allSettled(this.#running);
  }

  /** Returns the records of this run's steps, from all attempts. */
  #records(): StepRecord[] {
    const siblings = this.attempt.replay.records.inside(this.#scopeKey);
    return siblings.filter(({ key }) => key.includes(`@${this.#id}:`));
  }

  throwIfFailed(): void {
    if (this.#failure) throw this.#failure.error;
    this.signal.throwIfAborted();
  }

  /** Writes parts, unless the run is quiet. Call it inside a step. */
  async write(parts: Part[]): Promise<void> {
    if (this.isQuiet) return;
    for (const part of parts) await this.attempt.write(asJson(part));
  }

  /**
   * Writes parts to the task's stream. The write is wrapped in a step, because other agents may be running in parallel,
   * and parallel code may write output only inside steps.
   */
  async writeInStep(parts: Part[], id = ""): Promise<void> {
    if (parts.length === 0) return;
    await this.step({ name: "output", id }, async () => {
      for (const part of parts) await this.attempt.write(asJson(part));
    });
  }

  /**
   * Writes the results that the AI SDK has produced by itself for the latest calls, such as the error for an invalid
   * call.
   */
  async writeMissingParts(responses: ModelMessage[]): Promise<void> {
    const parts = this.calls.missingParts(responses);
    if (!this.isQuiet) await this.writeInStep(parts);
  }
}
