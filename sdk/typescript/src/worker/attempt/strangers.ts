// Reports a handler that relies on what a stranger has chosen.
//
// A stranger is another owner's agent that can reach the worker's agent only because that agent takes work from
// everybody.

import { pathOf } from "../../client/http/api.js";
import { isNotFound } from "../errors.js";
import type { Attempt } from "./attempt.js";
import { USER_OF_OTHER_OWNER } from "./warnings.js";

const TRUSTED_MAX = 1_000;

interface AgentFields {
  owner_user_id?: string | null;
  takes_work_from?: unknown;
}

/**
 * Each entry has the id of a worker's agent, and of an agent that is no stranger to it. This saves ordinary tasks the
 * requests.
 */
const trustedPairs = new Set<string>();

/** Returns false if the server cannot tell, because a failed check must not fail the task. */
export async function isStranger(attempt: Attempt, agentId: string | undefined): Promise<boolean> {
  const ownId = attempt.task.provider_agent_id;
  const pair = `${ownId} ${agentId}`;
  if (!ownId || !agentId || agentId === ownId || trustedPairs.has(pair) || attempt.isCheck) return false;

  try {
    const ownAgent = await attempt.api.request<AgentFields>("GET", pathOf("agents", ownId));
    const isOpen = ownAgent.owner_user_id && ownAgent.takes_work_from === "everybody";
    if (isOpen && !(await hasSameOwner(attempt, agentId))) return true;
  } catch {
    return false;
  }

  if (trustedPairs.size >= TRUSTED_MAX) trustedPairs.clear();
  trustedPairs.add(pair);
  return false;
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

/** Notes when the handler reads the fields that say who is behind the task. The fields stay writable. */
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

  const hasClaims = Object.keys(task.claims).length > 0;
  if (!task.user && !hasClaims) return task;
  if (task.user) watch("user", () => (attempt.hasReadUser = true));
  if (hasClaims) watch("claims", () => (attempt.hasReadUser = true));
  watch("client", () => (attempt.hasReadClient = true));
  return task;
}

/** Call this when the handler has returned. */
export async function warnOfUncheckedUser(attempt: Attempt): Promise<void> {
  const isUnchecked = attempt.hasReadUser && !attempt.hasReadClient;
  if (isUnchecked && (await isStranger(attempt, attempt.task.client_agent_id))) attempt.warn(USER_OF_OTHER_OWNER);
}
