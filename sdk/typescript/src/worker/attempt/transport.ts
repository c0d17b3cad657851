// The interface between an attempt (one run of a handler) and the server. The attempt receives a claim, which is the
// exclusive right to run a task. It then sends actions to the server, such as writing output or completing the task.

import { type Api, pathOf } from "../../client/http/api.js";
import { MusterError } from "../../client/errors.js";
import type { Fields, TaskView } from "../../client/values.js";
import type { Attempt } from "./attempt.js";
import type { Checkpoint } from "../../old-records/checkpoints.js";
import type { RecordPage } from "./outcomes.js";
import type { StepRecord } from "../replay/records.js";
import type { Signer } from "../../client/agents/signing.js";

export type Action = "stream_chunk" | "renew" | "release" | "complete" | "fail";

/** Carries an attempt's requests. A worker's socket and a hosted agent's connection both implement it. */
export interface Transport {
  readonly api: Api;
  /** Whether all slots are in use, so that a waiting task would keep other tasks from running. */
  readonly needsSlot: boolean;
  /** The functions that a test runs in place of steps, by step name. */
  readonly stepMocks?: ReadonlyMap<string, (...args: unknown[]) => unknown>;
  // Holds the key with which the agent signs price offers.
  readonly signer?: Signer;
  /**
   * Whether an uncaught exception fails the attempt that caused it. It is not set for hosted agents, whose host process
   * handles uncaught exceptions.
   */
  readonly containsUncaught?: boolean;
  /** How far this machine's clock is known to be ahead of the server's. */
  readonly clockLeadMs?: number;
  /** Whether `keep` can take another task. */
  readonly canKeep?: boolean;
  /**
   * Parks the task with this request, and frees its slot. Resolves once the attempt has a claim and a slot again, or is
   * lost. See `keeping.ts`.
   */
  keep?(attempt: Attempt, release: Fields): Promise<void>;
  /**
   * Called just before the handler begins or continues. Returns `undefined` if it may do so at once. Otherwise it
   * returns a promise, after which the caller must ask again.
   */
  admit?(attempt: Attempt): Promise<unknown> | undefined;
  send(action: Action, payload: Fields): Promise<unknown>;
  reportFailure(attempt: Attempt, error: unknown): void | Promise<void>;
}

export interface Claim {
  task: TaskView;
  attempt: number;
  // The sequence number of the last chunk in the task's output stream, or 0 if the stream is empty.
  last_seq: number;
  /** The value from which the steps' idempotency keys are derived. */
  key_seed: string;
  /** True if this process parked the task with `keep`, and no other process has had the task since. */
  is_kept?: boolean | undefined;
  // The progress that was saved in a single document, instead of one record for each step.
  checkpoint?: { state: Checkpoint | null } | null | undefined;
  records?: RecordPage | undefined;
  conversation?: string | undefined;
  check_budget?: boolean | undefined;
  /** True if the server checked the task's budgets when it granted the claim, and found none of them spent. */
  has_room?: boolean | undefined;
  /** True if a different worker ran the task's previous attempt, or the previous task of the same conversation. */
  moved?: boolean | undefined;
  /** True if another owner's agent chose the task's end user, and the worker's agent takes work from everybody. */
  has_untrusted_user?: boolean | undefined;
}

export interface UsageResponse {
  wait_ms: number;
  is_spent: boolean;
}

export function sendByRest(api: Api, action: Action, payload: Fields): Promise<unknown> {
  const path = `${pathOf("tasks", String(payload.task_id))}/${action.replace("stream_", "")}`;
  return api.request(action === "complete" || action === "fail" ? "PUT" : "POST", path, payload);
}

/** Adds the step's name to the error with which the server rejected its record. */
export function withStepName(error: Error, record: StepRecord | undefined): Error {
  if (!(error instanceof MusterError) || !record?.name) return error;
  const hint =
    error.code === "payload_too_large"
      ? " Store large data as a file, or ask the operator to increase `limits.step_result_bytes_max`."
      : "";
  return new MusterError(`step '${record.name}' cannot be stored: ${error.message}${hint}`, error.code, {
    step: record.name,
  });
}
