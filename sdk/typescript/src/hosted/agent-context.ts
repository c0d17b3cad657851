// Implements `this.ctx` of a hosted agent.
//
// A hosted agent is a class whose named instances, such as one for each chat room, are loaded into memory on demand.

import type { Instance } from "./instance.js";
import { AgentId } from "./names.js";
import { Storage } from "./storage.js";

/** The type of `this.ctx` in a hosted agent. */
export class AgentContext {
  readonly id: AgentId;
  readonly #instance: Instance;
  #storage: Storage | undefined;

  /** @internal */
  constructor(instance: Instance) {
    this.#instance = instance;
    this.id = new AgentId(instance.name);
  }

  /** @internal */
  get instance(): Instance {
    return this.#instance;
  }

  get storage(): Storage {
    this.#storage ??= new Storage(() => this.#instance.database);
    return this.#storage;
  }

  /** Keeps the instance in memory until the `work` promise settles. If the promise rejects, the error is logged. */
  waitUntil(work: Promise<unknown>): void {
    this.#instance.track(work).catch((error: unknown) => this.#instance.log(error));
  }
}
