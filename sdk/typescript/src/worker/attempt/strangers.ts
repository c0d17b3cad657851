// Reports a handler that relies on what a stranger has chosen.
//
// A stranger is another owner's agent that can reach the worker's agent only because that agent takes work from
// everybody.

import { pathOf } from "../../client/http/api.js";
import { isNotFound } from "../errors.js";
import type { Attempt } from "./attempt.js";
import { USER_OF_OTHER_OWNER } from "./warnings.js";

interface AgentFields {
  owner_user_id?: string | null;
  takes_work_from?: unknown;
}

/** Returns false if the server cannot tell, because a failed check must not fail the task. */
export async function isStranger(attempt: Attempt, agentId: string | undefined): Promise<boolean> {
  const ownId = attempt.task.provider_agent_id;
  if (!ownId || !agentId || agentId === ownId || attempt.isCheck) return false;

  try {
    const ownAgent = await attempt.api.request<AgentFields>("GET", pathOf("agents", ownId));
    const isOpen = ownAgent.owner_user_id && ownAgent.takes_work_from === "everybody";
    return Boolean(isOpen) && !(await hasSameOwner(attempt, agentId));
  } catch {
    return false;
  }
}

/** The server names an agent's owner only to that owner's agents. Another owner may hide its agent entirely. */
async function hasSameOwner({ api }: Attempt, agentId: string): Promise<boolean> {
  try {
    return Boolean((await api.request<AgentFields>("GET", pathOf("agents", agentId))).owner_user_id);
  } catch (error) {
    if (isNotFound(error)) return false;
    throw error;
  }
}

/** If the end user is untrusted, notes when the handler reads who is behind the task. The fields stay writable. */
export function watchIdentityFields<Task extends { user: unknown; claims: object; client: unknown }>(
  attempt: Attempt,
  task: Task,
): Task {
  function watch(name: "user" | "claims" | "client", onRead: () => void): void {
    let value: unknown = task[name];
    Object.defineProperty(task, name, {
      get() {
        onRead();
        return value;
      },
      set: (replacement: unknown) => void (value = replacement),
    });
  }

  if (!attempt.hasUntrustedUser) return task;
  if (task.user) watch("user", () => (attempt.hasReadUser = true));
  if (Object.keys(task.claims).length > 0) watch("claims", () => (attempt.hasReadUser = true));
  watch("client", () => (attempt.hasReadClient = true));
  return task;
}

/** Call this when the handler has returned. */
export function warnOfUncheckedUser(attempt: Attempt): void {
  if (attempt.hasUntrustedUser && attempt.hasReadUser && !attempt.hasReadClient) attempt.warn(USER_OF_OTHER_OWNER);
}
