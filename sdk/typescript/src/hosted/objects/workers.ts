// The module `cloudflare:workers`.

import { scopes as agentScopes } from "../context.js";
import { waitUntil as waitInProject } from "./scope.js";

export { RpcPromise, RpcPromise as RpcProperty, RpcStub, RpcTarget, ServiceStub } from "./rpc/stub.js";

/** The command fills these two. */
export const env: Record<string, unknown> = {};
export const exports: Record<string, unknown> = {};

export function waitUntil(work: Promise<unknown>): void {
  const agent = agentScopes.getStore()?.instance.agent;
  if (agent) agent.ctx.waitUntil(work);
  else waitInProject(work);
}

class Entrypoint {
  constructor(
    readonly ctx: unknown,
    readonly env: unknown,
  ) {}
}

export class DurableObject extends Entrypoint {}

export class WorkerEntrypoint extends Entrypoint {}

/** Libraries extend it as they load. Nothing runs a workflow. */
export class WorkflowEntrypoint extends Entrypoint {}
