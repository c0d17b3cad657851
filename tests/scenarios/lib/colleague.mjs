// A second agent of the scenario's own owner, to which a client reassigns tasks.

import { Worker } from "./worker.mjs";

export class Colleague {
  /** Only an accepted reassignment gives this agent a worker, so most scenarios need no process for it. */
  hasWork = false;
  #agent;

  /**
   * @param {import("./run.mjs").Run} run
   * @param {() => object} settings Gives the settings of the first agent's workers.
   */
  constructor(run, settings) {
    this.run = run;
    this.worker = new Worker(run, () => ({ ...settings(), env: { MUSTER_KEY: this.#agent.key } }));
  }

  /** Registers the agent if it does not exist yet, and returns its id. */
  async register() {
    const { world, project } = this.run;
    this.#agent ??= await world.node.agent({ owner: project.owner, capabilities: ["script"] });
    return this.#agent.id;
  }
}
