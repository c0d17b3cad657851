// The module `cloudflare:workers`.

import { scopes as agentScopes } from "../context.js";
import { promised } from "../storage.js";
import { access, dispose, referenceStub } from "./rpc/stub.js";
import { waitUntil as waitInProject } from "./scope.js";

export { RpcTarget } from "./rpc/stub.js";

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

export class RpcStub {
  constructor(target: object) {
    return referenceStub((path, args) => promised(() => access(target, path, args)), () => dispose(target));
  }
}

/** Libraries look values up by these classes. */
export class RpcPromise {}
export class RpcProperty {}
export class ServiceStub {}
