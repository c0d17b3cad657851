// Implements the module `cloudflare:workers`.

import { eventContexts as agentScopes } from "../context.js";
import { waitUntil as waitInProject } from "./scope.js";

export { RpcPromise, RpcPromise as RpcProperty, RpcStub, RpcTarget, ServiceStub } from "./rpc/stub.js";

/** The `muster-agents` command fills in `env` and `exports` at startup. */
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

/** This class exists only because libraries extend it when they load. Muster does not run workflows. */
export class WorkflowEntrypoint extends Entrypoint {}
