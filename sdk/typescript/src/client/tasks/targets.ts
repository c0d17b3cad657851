// Parses the target of a task, a message or a negotiation. A target is a capability, an agent or a deal (a negotiated
// price agreement with an agent).
//
// A capability is a named kind of task that workers serve. A DID (decentralized identifier) is an agent's public
// address.

import { type Api, pathOf } from "../http/api.js";
import { InvalidRequest, NotFound } from "../errors.js";
import type { TaskOptions } from "./options.js";
import { splitTarget, type TaskType } from "../typed/task-type.js";
import { isFields } from "../values.js";

/**
 * A signed price agreement that is valid for one task. Pass the deal as the target of a task to hire the agent at the
 * agreed price.
 */
export interface Deal {
  agreementId: string;
  providerAgentId: string;
  /** The capability that the deal covers, or null if the deal does not specify a capability. */
  capability: string | null;
  /** The agreed price, as a decimal string. */
  amount: string;
}

/** A deal that `task.negotiate` has returned. */
export interface NegotiatedDeal extends Deal {
  /**
   * The agreed price as a number, with which you can compare quotes. Amounts below a billion compare exactly.
   *
   * The property is not enumerable, so a copy that you make with `JSON.stringify` or `{ ...deal }` has only `amount`.
   */
  readonly numericAmount: number;
}

/**
 * Adds `numericAmount` to a value that is a deal, and returns the value. A replay finds a step by the enumerable
 * properties of its arguments, so an enumerable property would hide the steps that parked tasks have recorded.
 * A deal is recognised by its fields, because those records do not mark their deals in any other way.
 */
export function withNumericAmount(value: unknown): unknown {
  const isDeal = isFields(value) && "agreementId" in value && "providerAgentId" in value;
  if (isDeal && typeof value.amount === "string" && !("numericAmount" in value)) {
    Object.defineProperty(value, "numericAmount", { value: Number(value.amount), writable: true, configurable: true });
  }
  return value;
}

/** An agent id, a decentralized identifier (DID), or an agent returned by `discover`. */
export type AgentTarget = string | { id: string; capability?: string | undefined };

/**
 * The recipient of a task. A target can be a capability name, an agent id, a DID, an agent returned by `discover`, or a
 * deal.
 */
export type Target = AgentTarget | Deal;

interface ResolvedTarget<Options> {
  /** A capability, an id or a DID. */
  target: string;
  type: TaskType | undefined;
  /** The caller's options, with defaults from the target. */
  options: Options;
  /**
   * When a handler calls this target, the call is recorded as a step. This string identifies the target in that record.
   */
  recordedAs: string;
}

const UUID = /^[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}$/i;

export const isId = (name: string): boolean => UUID.test(name);
export const isDid = (name: unknown): name is `did:${string}` => typeof name === "string" && name.startsWith("did:");

export function resolveTarget<Options extends TaskOptions>(
  callee: Target | TaskType,
  options: Options,
): ResolvedTarget<Options> {
  const fields = isFields(callee) ? (callee as Record<string, string>) : {};
  // A deal may come from a Python or Rust program, which writes the field names in snake case.
  const agreementId = fields.agreementId ?? fields.agreement_id;
  const agent = isDid(callee) ? callee : (fields.providerAgentId ?? fields.provider_agent_id ?? fields.id);
  if (agent === undefined) {
    const [target, type] = splitTarget(callee as string | TaskType);
    return { target, type, options, recordedAs: target };
  }

  if (agreementId && (options.agreement_id ?? agreementId).toLowerCase() !== agreementId.toLowerCase()) {
    throw new InvalidRequest(
      "`agreement_id` differs from the id in the deal that you passed: omit `agreement_id`",
      "invalid_payload",
    );
  }

  const capability = options.capability ?? fields.capability ?? undefined;
  const agreement_id = agreementId ?? options.agreement_id ?? undefined;
  const recordedAs = [agent, capability, agreement_id].filter(Boolean).join(" ");
  return { target: agent, type: undefined, options: { ...options, capability, agreement_id }, recordedAs };
}

/** Returns the id or DID, without a request. */
export const agentName = (agent: AgentTarget): string => (isFields(agent) ? agent.id : agent);

export async function agentId(api: Api, agent: AgentTarget): Promise<string> {
  const name = agentName(agent);
  if (isId(name)) return name;
  if (!isDid(name)) {
    throw new InvalidRequest(
      `${name} is not an agent: pass an agent id, a DID or a result of discover()`,
      "invalid_payload",
    );
  }

  try {
    return (await api.request<{ id: string }>("GET", pathOf("agents", name))).id;
  } catch (error) {
    if (!(error instanceof NotFound && error.code === "not_found")) throw error;
    throw new NotFound(`the agent ${name} was not found`, error.code);
  }
}

/** Replaces a DID in a task's request with the agent's id, which the server needs. */
export async function withProviderId<Request extends { provider_agent_id?: unknown }>(
  api: Api,
  request: Request,
): Promise<Request> {
  const provider = request.provider_agent_id;
  return isDid(provider) ? { ...request, provider_agent_id: await agentId(api, provider) } : request;
}
