// Implements `task.keep` and `task.state`, with which a turn saves values for later turns of its conversation. A turn
// is the task that answers one message.

import { pathOf } from "../../client/http/api.js";
import { type Attempt, warn } from "../attempt/attempt.js";
import { failIfNew } from "../attempt/new-mistakes.js";
import { checkedDepth, checkedJson, checkedName, checkedString } from "../replay/encoding.js";
import { Interrupted, libraryFatal } from "../errors.js";

const STATE_NOT_KEPT = "keep() has no effect, because this task is not a turn of a conversation.";

let hasLoggedLostState = false;

const statePath = ({ task }: Attempt): string => `${pathOf("tasks", task.id)}/state`;

export async function readState<State>(attempt: Attempt, name: string): Promise<State> {
  if (!attempt.task.conversation_id) return {} as State;
  const path = `${statePath(attempt)}?name=${encodeURIComponent(name)}`;
  const response = await attempt.withClaim(() => attempt.api.request<{ state: State | null }>("GET", path));
  if (!response) throw new Interrupted();
  return response.state ?? ({} as State);
}

export function keepState(attempt: Attempt, state: unknown, name: string): void {
  // The caller's scope is `replay.root` only if the caller is outside all steps and races.
  if (attempt.scope() !== attempt.replay.root) {
    throw libraryFatal(
      "keep() was called inside task.step() or task.race(), where a replay could skip it: call keep() outside " +
        "steps and races",
    );
  }

  attempt.states.set(
    checkedName(checkedString("a state's name", name ?? "")),
    checkedDepth("a state", checkedJson("a state", state)),
  );
  if (!attempt.task.conversation_id) reportLostState(attempt);
}

/** A chat handler is often also run alone, for example in a test. No later turn misses the state of such a task. */
function reportLostState(attempt: Attempt): void {
  const { id, parent_task_id, schedule } = attempt.task;
  if (parent_task_id || schedule) {
    const remedy = "Call it only if `task.conversation` is set, or return the value to a turn and keep it there.";
    failIfNew(attempt, libraryFatal(`${STATE_NOT_KEPT} ${remedy}`));
  } else if (!hasLoggedLostState && !attempt.isCheck) {
    hasLoggedLostState = true;
    warn(`task ${id}: ${STATE_NOT_KEPT} This is logged only once.`);
  }
}

/** Sends the saved values. Call it before completing the task, because the values take effect with the completion. */
export async function sendStates(attempt: Attempt): Promise<void> {
  if (!attempt.task.conversation_id) return;

  for (const [name, state] of attempt.states) {
    const body = { attempt: attempt.claim.attempt, name, state: state ?? null };
    await attempt.withClaim(() => attempt.api.request("PUT", statePath(attempt), body));
  }
}
