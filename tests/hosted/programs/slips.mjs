// Agents with mistakes that only the host's log can show.

import { syncBuiltinESMExports } from "node:module";
import timers from "node:timers";
import { Agent, callable, getAgentByName } from "muster-agents";

const SLOW_HOOK_MS = 15 * 60 * 1000;
const never = () => new Promise(() => {});

// The host reports a hook after 15 minutes. Here it does so at once, unless the hook ends without waiting.
const { setTimeout } = timers;
timers.setTimeout = (callback, ms, ...rest) => setTimeout(callback, ms === SLOW_HOOK_MS ? 0 : ms, ...rest);
syncBuiltinESMExports();

export class Planner extends Agent {
  static options = { sleepAfterMs: 100 };
  initialState = { starts: 0 };

  async onStart() {
    this.setState({ starts: this.state.starts + 1 });
    this.signal.addEventListener("abort", () => console.log(`${this.name} sleeps`));

    await this.scheduleEvery(3_600, "careful");
    await this.scheduleEvery(7_200, "careful");
    await this.schedule(3_600, "careful", "named", { id: "one" });
    await this.schedule(3_600, "careful", "reused", { idempotent: true });
    await this.schedule(3_600, "remind");
    await this.scheduleEvery(3_600 * this.state.starts, "poll");
  }

  careful() {}
  remind() {}
  poll() {}

  @callable() async pollDaily() {
    await this.scheduleEvery(86_400, "poll");
  }

  @callable() async intervals() {
    const schedules = await this.listSchedules({ type: "interval" });
    return schedules.map(({ callback, intervalSeconds }) => `${callback} ${intervalSeconds}`).sort();
  }

  @callable() async misuse() {
    const twins = [];
    for (const id of ["a", "b"]) twins.push(await this.scheduleEvery(3_600, "poll", "twins", { id }));
    await this.schedule(3_600, "remind", { users: new Set(["ada"]) });
    await (await getAgentByName(this.env.Planner, "teller")).tell();
    return twins.map(({ id }) => id);
  }

  @callable({ streaming: true }) tell(stream) {
    stream.send("once upon a time");
    stream.end();
  }
}

export class Stuck extends Agent {
  initialState = [];

  onStart() {
    if (this.name === "starting") return never();
    if (this.name !== "failing") return undefined;
    this.state.push("lost");
    throw new Error("no start");
  }

  onClose() {
    return never();
  }

  onNotice() {
    return never();
  }

  onRequest() {
    return new Response("open to all");
  }
}

export class Fielded extends Agent {
  onTask = () => "never called";
}

export const hostOptions = { onBeforeConnect: () => false };
