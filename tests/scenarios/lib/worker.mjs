// One worker process in a scenario. Its lines go into the run's log.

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

  /** Whether the process has been signalled, and has not exited yet. */
  get isExiting() {
    return Boolean(this.program?.signal) && this.program.code === undefined;
  }

  async start() {
    if (this.program) return;
    const { run } = this;
    const { version, language, release, env, ...settings } = this.settings();
    const name = `worker${run.project.programs.length + 1}`;
    const program = run.world.startWorker(run.project, {
      ...settings,
      ...(run.scenario.setup.strict && { strict: true }),
      name,
      drainMs: 2 * GIVE_UP_MS,
      language,
      version,
      continues: version === 2 ? [1] : [],
      slots: run.scenario.setup.slots ?? 1,
      probe: true,
      env: { ...run.world.environment, MUSTER_URL: run.world.workerUrl, RELEASE: release ?? "old", ...env },
    });
    this.program = Object.assign(program, { name, runs: { version, language, release } });
    programs.add(program);
    createInterface({ input: program.process.stdout }).on("line", (line) => {
      // A kill can cut the last line short.
      if (!line.endsWith("}")) return;
      const { type, ...fields } = JSON.parse(line);
      const entry = run.noteLine(type, { ...fields, ...program.runs, worker: name });
      if (type === "effect") {
        run.world.killNode();
        run.interruptIfSlow(entry, () => this.#signal(program, "SIGKILL"));
      }
      if ((run.linesUntilKill -= 1) === 0 || fields.op === "crash") this.#signal(program, "SIGKILL");
      // A second SIGTERM would end the drain.
      if (((run.linesUntilDrain -= 1) === 0 || fields.op === "drain") && !program.signal)
        this.#signal(program, "SIGTERM");
    });
    await until("the worker serves", () => /Serving/.test(program.err) || program.code !== undefined, GIVE_UP_MS);
    if (/Serving/.test(program.err) || program.process.killed) return;
    // A library gives up if its first connection fails, as it does while the balancer still uses a killed node.
    if (!run.world.isCluster || run.project.programs.length > 50) throw new Error(program.err);
    await this.stop();
    await this.start();
  }

  #signal(program, signal) {
    if (program.code === undefined) this.run.note("signalled", { worker: program.name, signal });
    program.signal = signal;
    return program.kill(signal);
  }

  /** Replaces a process that was killed, or that has drained. Returns false if the process has failed by itself. */
  async replaceIfEnded() {
    const { program } = this;
    if (!program?.signal) return program?.code === undefined;
    if (this.isExiting) return true;
    if (program.signal === "SIGTERM" && program.code !== 0) return false;
    this.run.note(program.signal === "SIGTERM" ? "drained" : "killed", { worker: program.name });
    await this.stop();
    await this.start();
    return true;
  }

  async stop() {
    const { program } = this;
    if (!program) return;
    this.program = undefined;
    await this.#signal(program, "SIGKILL");
    programs.delete(program);
    removeClockFiles(program.process.pid);
  }
}
