// Another owner's agent that registers only after a handler's request to it was rejected.

import { randomBytes } from "node:crypto";
import { isOpen, LATECOMER } from "./scenario.mjs";
import { Worker } from "./worker.mjs";

export class Latecomer {
  did = `did:test:late-${randomBytes(6).toString("hex")}`;
  /** It is undefined until the agent has registered. */
  agent;

  /** @param {import("./run.mjs").Run} run */
  constructor(run) {
    this.run = run;
    this.worker = new Worker(run, () => ({
      version: 1,
      language: run.scenario.language,
      env: { MUSTER_KEY: this.agent.key },
    }));
  }

  /** Returns the scripts with this agent's DID in the place of `LATECOMER`. */
  addressedIn(scripts) {
    return JSON.parse(JSON.stringify(scripts).replaceAll(LATECOMER, this.did));
  }

  /** Registers the agent once a request to it has been rejected. */
  async registerIfMissed() {
    const { log, world } = this.run;
    if (this.agent || !log.some(({ type, op }) => type === "raised" && op.startsWith("approach"))) return;
    const profile = { capabilities: ["script"], price: "0", more: { did: this.did } };
    this.agent = await world.node.agent({ owner: await world.node.user(), ...profile });
    this.run.note("registered");
  }

  /** Only work that starts over reaches this agent, so most scenarios need no process for it. */
  async serveIfAsked() {
    const isForAgent = (task) => isOpen(task) && task.handler?.startsWith("approach");
    if (this.agent && this.run.tasks.some(isForAgent)) await this.worker.start();
  }
}
