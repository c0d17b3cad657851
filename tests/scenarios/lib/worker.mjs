// The worker process of one agent in a scenario. Its lines go into the run's log.

import { createInterface } from "node:readline";
import { until } from "../../harness/server.mjs";
import { GIVE_UP_MS, removeClockFiles } from "./world.mjs";

/** A worker waits through any outage, so it would outlive an interrupted run. */
const programs = new Set();
process.on("exit", () => {
  for (const program of programs) program.kill();
});

export class Worker {
  /** It is undefined while the worker is away. */
  program;

  /**
   * @param {import("./run.mjs").Run} run
   * @param {() => object} settings Gives the settings of the next process.
   */
  constructor(run, settings) {
    Object.assign(this, { run, settings });
  }

  get isPresent() {
    return this.program !== undefined;
  }

  async start() {
    if (this.program) return;
    const { run } = this;
    const { version, language, env, ...settings } = this.settings();
    const program = run.project.startWorker({
      ...settings,
      language,
      version,
      continues: version === 2 ? [1] : [],
      slots: run.scenario.setup.slots ?? 1,
      probe: true,
      env: { ...run.world.environment, MUSTER_URL: run.world.workerUrl, ...env },
    });
    this.program = program;
    programs.add(program);
    createInterface({ input: program.process.stdout }).on("line", (line) => {
      // A kill can cut the last line short.
      if (!line.endsWith("}")) return;
      const { type, ...fields } = JSON.parse(line);
      run.note(type, { ...fields, version, language });
      if (type === "effect") run.world.killNode();
      if ((run.linesUntilKill -= 1) === 0 || fields.op === "crash") program.kill();
    });
    await until("the worker serves", () => /Serving/.test(program.err) || program.code !== undefined, GIVE_UP_MS);
    if (/Serving/.test(program.err) || program.process.killed) return;
    // A library gives up if its first connection fails, as it does while the balancer still uses a killed node.
    if (!run.world.isCluster || run.project.programs.length > 50) throw new Error(program.err);
    await this.stop();
    await this.start();
  }

  async stop() {
    const { program } = this;
    if (!program) return;
    this.program = undefined;
    await program.kill();
    programs.delete(program);
    removeClockFiles(program.process.pid);
  }
}
