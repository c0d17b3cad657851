// A worker with the official Python client of the realtime channels: what it says, as it says it.

import { createInterface } from "node:readline";
import { startPython } from "../../harness/python.mjs";
import { until } from "../../harness/server.mjs";

export class Worker {
  events = [];
  problem = "";

  constructor(url, token) {
    this.process = startPython("realtime.py", [url, token], { environment: "realtime" });
    createInterface({ input: this.process.stdout }).on("line", (line) => this.events.push(JSON.parse(line)));
    this.process.stderr.on("data", (data) => (this.problem += data));
    /** Its exit code. */
    this.ended = new Promise((resolve) => this.process.on("close", resolve));
  }

  /** The first event of that name behind so many events. */
  told(event, behind = 0) {
    const found = () => this.events.slice(behind).find((one) => one.event === event);
    return until(`${event}, not ${JSON.stringify(this.events)} ${this.problem}`, found);
  }

  kill() {
    this.process.kill("SIGKILL");
  }
}
