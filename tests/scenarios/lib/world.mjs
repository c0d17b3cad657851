// The nodes and the clock that a batch of scenarios shares.

import { renameSync, rmSync, writeFileSync } from "node:fs";
import path from "node:path";
import { Cluster } from "../../chaos/cluster.mjs";
import { forget, runFolder } from "../../chaos/folders.mjs";
import { clockInFile } from "../../compat/clock.mjs";
import { Fleet } from "../../harness/queues.mjs";
import { NO_CERTIFICATES, sleep } from "../../harness/server.mjs";
import { SHORT_GRACE } from "../../libraries/lib/project.mjs";
import { DAY_MS, SKIP_MS } from "./scenario.mjs";

export const SHAPES = {
  embedded: { count: 1, store: "embedded", balancer: false },
  postgres: { count: 1, store: "postgres", balancer: false },
  cluster: { count: 3, store: "postgres", balancer: true },
};
/** What has ended outlasts one skip, and is deleted in the second. */
const RETENTION = ["tasks", "conversations"].map((name) => `${name}.retention_ms=${6 * DAY_MS}`);
/** A wait that takes this long is an error of the test, and gives no verdict. */
export const GIVE_UP_MS = 300_000;
const NODE_KILLS_MAX = 6;

/** libfaketime cannot remove its shared memory when its process is killed. */
export function removeClockFiles(pid) {
  for (const name of ["faketime_shm", "sem.faketime_sem"]) rmSync(`/dev/shm/${name}_${pid}`, { force: true });
}

export class World {
  nodeKills = 0;
  #aheadMs = 0;
  #members = 0;
  #skipping = [];
  #killing;
  #fleet;

  /**
   * @param {keyof SHAPES} shape
   * @param {import("./release.mjs").Checkout} [checkout] Has the workers' libraries, if they are not today's.
   * @param {string[]} [settings] Further settings of the nodes.
   */
  static async start(shape, checkout, settings = []) {
    const world = Object.assign(new World(), { folder: runFolder("scenarios"), checkout });
    // Every batch begins early on the first of a month, so the periods of rules do not depend on the real date.
    world.#moveClock(Date.UTC(new Date().getUTCFullYear() + 1, 2, 1, 2) - Date.now());
    world.environment = clockInFile(path.join(world.folder, "clock"));
    world.cluster = await Cluster.start({
      ...SHAPES[shape],
      folder: world.folder,
      network: "loopback",
      redis: false,
      set: ["drills.enabled=true", ...SHORT_GRACE.set, ...RETENTION, ...settings],
      environment: { ...world.environment, ...NO_CERTIFICATES },
    });
    // Callers use the one node that is never killed, so the checker knows which requests were acknowledged.
    [world.node] = world.cluster.nodes;
    world.workerUrl = (world.cluster.front ?? world.node).url;
    world.isCluster = shape === "cluster";
    return world;
  }

  startWorker(project, settings) {
    return this.checkout ? this.checkout.startWorker(project, settings) : project.startWorker(settings);
  }

  now() {
    return Date.now() + this.#aheadMs;
  }

  #moveClock(ms) {
    this.#aheadMs += Math.round(ms / 1_000) * 1_000;
    const file = path.join(this.folder, "clock");
    writeFileSync(`${file}.new`, `+${this.#aheadMs / 1_000}\n`);
    renameSync(`${file}.new`, file);
  }

  /** Runs one scenario. The clock does not jump while `work` does anything but wait in `skip`. */
  async host(work) {
    this.#members += 1;
    try {
      return await work();
    } finally {
      this.#members -= 1;
      this.#skipIfAllWait();
    }
  }

  /**
   * Waits until every scenario wants to skip, then moves the clock of all nodes and workers and applies retention.
   *
   * @param {() => void} [onMove] Is called when the clock moves, which may be long after the scenario asked.
   */
  skip(onMove = () => {}) {
    return new Promise((resolve) => {
      this.#skipping.push({ resolve, onMove });
      this.#skipIfAllWait();
    });
  }

  #skipIfAllWait() {
    if (this.#members === 0 || this.#skipping.length < this.#members) return;
    const waiting = this.#skipping.splice(0);
    const skipped = this.#skip(waiting);
    for (const { resolve } of waiting) resolve(skipped);
  }

  async #skip(waiting) {
    this.#fleet ??= await Fleet.make(this.node, []);
    for (const { onMove } of waiting) onMove();
    this.#moveClock(SKIP_MS);
    await this.node.advanceClock(0, { purge: true });
    // The server handles timers in the order of their times, so the skipped ones have fired when this one has.
    await this.#fleet.reaches(await this.#fleet.give({ deadline_ms: 1_000 }), "failed", GIVE_UP_MS);
  }

  /** In a cluster, kills a node and starts it again while the scenarios go on. */
  killNode() {
    if (!this.isCluster || this.#killing || this.nodeKills === NODE_KILLS_MAX) return;
    const node = this.cluster.nodes[1 + ((this.nodeKills += 1) % 2)];
    this.#killing = (async () => {
      await node.kill();
      removeClockFiles(node.pid);
      await this.cluster.restart(node.name);
      await this.cluster.seen();
      await sleep(5_000);
      this.#killing = undefined;
    })().catch(({ message }) => this.cluster.problems.push({ text: message }));
  }

  async close() {
    await this.#killing;
    await this.cluster.close();
    for (const { pid } of this.cluster.nodes) removeClockFiles(pid);
    if (this.cluster.problems.length) throw new Error(this.cluster.problems.map(({ text }) => text).join("\n"));
    forget(this.folder);
  }
}
