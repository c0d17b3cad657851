// Workers' processes on a cluster, and the faults that are done to them and to its nodes.

import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { createInterface } from "node:readline";
import { fileURLToPath } from "node:url";
import { range } from "../harness/hosted-load.mjs";
import { sleep } from "../harness/server.mjs";
import { random } from "./scenario.mjs";

/** What is held is what is open, in one snapshot. */
const UNHELD = `SELECT (SELECT coalesce(sum(balance), 0) FROM ledger_accounts WHERE kind = 'escrow')
  - (SELECT coalesce(sum(price), 0) FROM tasks WHERE ended_at IS NULL)`;

export class Pool {
  /** Those that were killed too. */
  workers = [];
  faults = [];
  refused = {};

  /** Starts a program of `load/` several times. `onNote` gets what each prints. */
  constructor(world, program, agents, isWhole, onNote) {
    Object.assign(this, { world, program, agents, isWhole, onNote });
    // The whole run's longest pause is beyond the time after which a node's claims are given to others.
    this.pauseMs = isWhole ? 25_000 : 2_000;
    this.running = range(isWhole ? 9 : 3).map((place) => this.#start(place));
    world.open.push(() => this.workers.forEach((worker) => worker.process.kill("SIGKILL")));
  }

  #start(place) {
    const worker = {
      name: this.workers.length,
      agent: this.agents[place % this.agents.length],
      nodes: this.world.nodes.map(({ ws, name }) => ({ ws, name })),
    };
    const file = fileURLToPath(new URL(`load/${this.program}`, import.meta.url));
    worker.process = spawn(process.execPath, [file], {
      env: { WORKER: JSON.stringify(worker) },
      stdio: ["pipe", "pipe", "inherit"],
    });
    createInterface(worker.process.stdout).on("line", (text) => {
      const said = JSON.parse(text);
      worker.node = said.node ?? worker.node;
      if (said.refused) this.refused[said.refused] = (this.refused[said.refused] ?? 0) + 1;
      this.onNote(said, worker);
    });
    this.workers.push(worker);
    return worker;
  }

  /** The node that a load balancer would choose for its nth request. */
  balance(n) {
    const up = this.world.nodes.filter(({ alive, paused }) => alive && !paused);
    return up[n % up.length];
  }

  breakUntil(end, seed) {
    return Promise.all([this.#breakWorkers(end, random(seed)), this.#breakNodes(end, random(seed + 1))]);
  }

  counts() {
    return this.faults.reduce((all, { kind }) => ({ ...all, [kind]: (all[kind] ?? 0) + 1 }), { refused: this.refused });
  }

  async #fault(kind, of, run) {
    const from = Date.now();
    await run();
    this.faults.push({ kind, of, from, to: Date.now() });
  }

  async #breakWorkers(end, dice) {
    const { running } = this;
    while (Date.now() < end) {
      await sleep(dice.between(1_000, 4_000));
      const place = dice.below(running.length);
      const [worker, signal] = [running[place], (name) => running[place].process.kill(name)];
      if (dice.below(4) > 0)
        await this.#fault("worker killed", worker, () => (running[place] = signal("SIGKILL") && this.#start(place)));
      else
        await this.#fault(
          "worker paused",
          worker,
          () => signal("SIGSTOP") && sleep(dice.between(500, this.pauseMs)).then(() => signal("SIGCONT")),
        );
    }
  }

  async #breakNodes(end, dice) {
    const { cluster } = this.world;
    for (let n = 0; Date.now() < end; n += 1) {
      await sleep(dice.between(2_000, this.isWhole ? 12_000 : 4_000));
      const node = dice.pick(this.world.nodes);
      if (n % 2 === 0)
        await this.#fault("node killed", node.name, () =>
          node
            .kill()
            .then(() => sleep(dice.between(0, 3_000)))
            .then(() => cluster.restart(node.name)),
        );
      else
        await this.#fault("node paused", node.name, () =>
          sleep(dice.between(500, this.pauseMs), node.pause()).then(() => node.resume()),
        );
      await cluster.seen();
      assert.deepEqual(await cluster.postgres.query(UNHELD), [["0"]]);
    }
  }
}
