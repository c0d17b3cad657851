// What an attempt gets from the server, and how it sends to it.

import { type Api, pathOf } from "../client/api.js";
import { MusterError } from "../client/errors.js";
import type { Fields, TaskView } from "../client/values.js";
import type { Attempt } from "./attempt.js";
import type { Checkpoint } from "./checkpoint.js";
import type { RecordPage } from "./outcomes.js";
import type { StepRecord } from "./records.js";
import type { Signer } from "./signing.js";

export type Action = "stream_chunk" | "renew" | "release" | "complete" | "fail";

/** How a worker's socket or a host's link carries an attempt. */
export interface Transport {
  readonly api: Api;
  /** Whether a waiting task keeps others from being served. */
  readonly needsSlot: boolean;
  /** By a step's name, what a test runs in place of its function. */
  readonly standIns?: ReadonlyMap<string, (...args: unknown[]) => unknown>;
  readonly signer?: Signer;
  /** Whether an uncaught exception fails the attempt that it came from. A host deals with those itself. */
  readonly containsUncaught?: boolean;
  send(action: Action, payload: Fields): Promise<unknown>;
  reportFailure(attempt: Attempt, error: unknown): void | Promise<void>;
}

export interface Claim {
  task: TaskView;
  attempt: number | undefined;
  last_seq: number;
  checkpoint?: { state: Checkpoint | null } | null | undefined;
  records?: RecordPage | undefined;
  /** Set if the task may have records that could not be read. Any operation could then repeat finished work. */
  recordsError?: Error;
  conversation?: string | undefined;
  check_budget?: boolean | undefined;
  has_room?: boolean | undefined;
  moved?: boolean | undefined;
}

export interface UsageAnswer {
  wait_ms: number;
  is_spent: boolean;
}

export function sendByRest(api: Api, action: Action, payload: Fields): Promise<unknown> {
  const path = `${pathOf("tasks", String(payload.task_id))}/${action.replace("stream_", "")}`;
  return api.request(action === "complete" || action === "fail" ? "PUT" : "POST", path, payload);
}

/** Names the step whose record the server has refused. */
export function refusalOf(error: Error, record: StepRecord | undefined): Error {
  if (!(error instanceof MusterError) || !record?.name) return error;
  const hint =
    error.code === "payload_too_large"
      ? " Store large data as a file, or ask the operator to increase `limits.step_result_bytes_max`."
      : "";
  return new MusterError(`step '${record.name}' cannot be stored: ${error.message}${hint}`, error.code, {
    step: record.name,
  });
}
