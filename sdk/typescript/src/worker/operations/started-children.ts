// Creates the background children of `task.start`. A retry of the parent task does not repeat the step that started a
// child, so this module also asks the server to continue those children in the retry.
//
// Each child has two records:
//
// * The step's record holds the request that created the child. A retry keeps or drops this record like any other
//   step's record.
// * A call record at the top level of the handler holds the child's id, and stays in the status `waiting`. The server
//   uses this record to find the child that a retry continues.

import { pathOf } from "../../client/http/api.js";
import type { Attempt } from "../attempt/attempt.js";
import { budgetWaitMs, type CreationResult, refusalError } from "../attempt/children.js";
import { decodeResult } from "../replay/encoding.js";
import { libraryFatal } from "../errors.js";
import { pauseForBudget } from "./usage.js";
import { isFinished, type Records, STARTED_CHILD_PREFIX, type StepRecord, keyPrefixOf } from "../replay/records.js";
import type { Scope } from "../replay/scope.js";

/** The suffix of the id of a step that has started a child. */
export const ID_SUFFIX = ":$start";

export interface ChildRequest {
  key: string;
  capability?: string;
  provider_agent_id?: string;
}

/** The result of a step that has started a child. */
export interface StartedChild {
  child: string;
  request: ChildRequest;
}

const callKey = ({ key }: ChildRequest): string => `${STARTED_CHILD_PREFIX}${key}#1`;

/** Returns the id of the child that this task has already created for a request. */
export function recordedChild({ replay }: Attempt, request: ChildRequest): string | undefined {
  const record = replay.records.get(callKey(request));
  return record?.status === "waiting" ? record.child : undefined;
}

async function createChild(attempt: Attempt, request: ChildRequest, record: number | undefined): Promise<string> {
  const path = `${pathOf("tasks", attempt.task.id)}/children`;
  for (;;) {
    const [result] = await attempt.api.request<CreationResult[]>("POST", path, {
      children: [{ task: request, record }],
    });
    if (result?.child) {
      attempt.seen.child_id = result.child.id;
      return result.child.id;
    }
    // If a budget (a spending limit) cannot cover the child's price yet, this is how long to wait. Otherwise it is 0.
    const ms = budgetWaitMs(attempt, result?.refusal);
    attempt.throwIfEnded();
    if (ms === 0) throw refusalError(result?.refusal, { ...request });
    await pauseForBudget(attempt, ms);
  }
}

/**
 * Returns the id of this task's child for the request, and creates or continues the child if necessary. The request's
 * idempotency key makes this safe to repeat.
 */
export async function ensureChild(attempt: Attempt, request: ChildRequest): Promise<string> {
  const recorded = recordedChild(attempt, request);
  if (recorded) return recorded;
  const { replay } = attempt;
  const key = callKey(request);
  const child = await createChild(attempt, request, replay.records.get(key)?.number);
  const name = `started ${request.capability ?? request.provider_agent_id}`;
  // A task can be retried `from` a given step, which drops the records of all operations that started later. `began: 0`
  // dates this record to the very start of the task, so that it is never dropped.
  replay.put(replay.root, key, { kind: "call", name, status: "waiting", child, tries: 1, began: 0 });
  return child;
}

/**
 * A retry of a task skips finished steps, but must still continue the background children that those steps started.
 * This function returns the requests for one step's children, except those that have been continued already. If the
 * step is the winning branch of a race, the children of the losing branches are included.
 */
export function requestsToContinue(attempt: Attempt, scope: Scope): ChildRequest[] {
  const { records } = attempt.replay;
  const outer = records.get(scope.parent && scope.operation.kind === "branch" ? scope.parent.key : scope.key);
  // `isCheck` is true in a dry run (`muster-agents check`), which must not create tasks.
  if (!outer || attempt.isCheck) return [];
  return requestsIn(records, outer).filter((request) => !recordedChild(attempt, request));
}

/**
 * Continues background children in a retry. An error here fails the whole task, and is hidden from the handler. If the
 * handler saw the error, it would conclude that the step which started the children had failed, although that step
 * succeeded.
 */
export async function continueChildren(attempt: Attempt, requests: ChildRequest[]): Promise<void> {
  for (const request of requests) {
    try {
      await ensureChild(attempt, request);
    } catch (error) {
      attempt.throwIfEnded();
      const call = attempt.replay.records.get(callKey(request));
      const step = call ? ` of step ${call.number}` : "";
      attempt.failWith(libraryFatal(`Muster could not retry the child task${step}: ${(error as Error).message}`));
    }
    attempt.throwIfEnded();
  }
}

function requestsIn(records: Records, outer: StepRecord): ChildRequest[] {
  if (outer.status === "completed" && keyPrefixOf(outer.key).endsWith(ID_SUFFIX)) {
    return [(decodeResult(outer) as StartedChild).request];
  }
  return records.inside(outer.key).flatMap((inner) => {
    // Skip children that were started only by an earlier, failed try of the step. They are not part of the step's
    // result.
    const isOfEarlierTry = inner.kind === "step" && (inner.status === "pending" || inner.status === "failed");
    // `left_behind` means that a replay took a different path and did not reach the operation.
    return inner.left_behind || (isOfEarlierTry && isFinished(outer)) ? [] : requestsIn(records, inner);
  });
}
