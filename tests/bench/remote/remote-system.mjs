// A system whose PostgreSQL is behind the delaying proxy, and the rate of a load on it.

import os from "node:os";
import { setTimeout as sleep } from "node:timers/promises";
import { DelayingProxy } from "../../harness/delaying-proxy.mjs";
import { together } from "../main-job/scenarios.mjs";
import { System } from "../main-job/systems.mjs";

const SECONDS = Number(process.env.BENCH_SECONDS ?? 6);
/** Each connection of three nodes has to prepare its statements. Any that are left would cost round trips in the measurement. */
const WARM_UP_MS = 15_000;
const SETTLE_MS = 2_000;
/** At a long delay, the tasks that began without it take about this many round trips to end. */
const SETTLE_TRIPS = 75;

export class RemoteSystem extends System {
  /** Runs `use` on a new system, and closes it. */
  static async use(use) {
    const system = new RemoteSystem();
    return use(system).finally(() => system.close());
  }

  async startPostgres() {
    this.proxy = await DelayingProxy.before(await super.startPostgres());
    this.onClose(() => this.proxy.close());
    return this.proxy.url;
  }

  /** Has each caller do `act(caller)` again and again, and measures once all have begun. */
  async rate({ callers, delayMs, seconds = SECONDS }, act) {
    let isOver = false;
    let done = 0;
    const running = together(callers, async (caller) => {
      for (; !isOver; done += 1) await act(caller);
    });
    // Connections are opened, statements prepared and scripts compiled before the database moves away.
    await Promise.race([running, sleep(WARM_UP_MS)]);
    await this.proxy.setDelay(delayMs);
    await Promise.race([running, sleep(Math.max(SETTLE_MS, SETTLE_TRIPS * delayMs))]);
    await this.proxy.takeCounts();
    const before = { done, idleMs: idleMs(), at: performance.now() };
    await Promise.race([running, sleep(seconds * 1_000)]);
    const [count, ms] = [done - before.done, performance.now() - before.at];
    const idle = (idleMs() - before.idleMs) / ms;
    const counts = await this.proxy.takeCounts();
    isOver = true;
    await this.proxy.setDelay(0);
    await running;
    return { perSecond: (count * 1_000) / ms, trips: counts.trips / count, delayMs: counts.delayMs, idle };
  }
}

/** The mean over all cores. */
const idleMs = () => os.cpus().reduce((sum, { times }) => sum + times.idle, 0) / os.cpus().length;
