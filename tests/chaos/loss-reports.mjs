// Reads what the nodes report about lost commits in their logs, metrics and alerts, and notes it for losses.mjs.

import { readFileSync } from "node:fs";
import { send } from "../harness/http.mjs";
import { sleep } from "../harness/server.mjs";
import { NOTICE_MS, REPORTS } from "./losses.mjs";

/** The text by which each way reports a loss that is certain, and a loss that is possible. */
const SIGNS = {
  log: { certain: "the database has lost commits", possible: "cannot tell whether writes were lost" },
  metric: {
    certain: 'muster_store_commits_lost{certainty="certain"} 1',
    possible: 'muster_store_commits_lost{certainty="possible"} 1',
  },
  alert: { certain: '"commits_lost"', possible: '"commits_possibly_lost"' },
};
const REQUEST_MS = 5_000;
const LOOK_MS = 1_000;

export class LossReports {
  /** How much of each node's log has been read. */
  #logBytes = new Map();

  constructor({ cluster, note }) {
    Object.assign(this, { cluster, note });
  }

  #newLog(node) {
    const log = readFileSync(node.log);
    const start = this.#logBytes.get(node.name) ?? 0;
    const end = log.lastIndexOf("\n") + 1;
    this.#logBytes.set(node.name, end);
    return log.toString("utf8", start, end);
  }

  async #read(node, path) {
    const options = {
      headers: { authorization: `Bearer ${node.adminToken}` },
      signal: AbortSignal.timeout(REQUEST_MS),
    };
    return (await send(node.url + path, options).catch(() => null))?.text ?? "";
  }

  /** Notes the reports that the nodes show now, and returns the ways in which there are some. */
  async look() {
    const ways = [];
    for (const node of this.cluster.nodes) {
      const texts = {
        log: this.#newLog(node),
        metric: await this.#read(node, "/metrics"),
        alert: await this.#read(node, "/api/v1/admin/alerts?limit=100"),
      };
      for (const by of REPORTS) {
        const certain = texts[by].includes(SIGNS[by].certain);
        if (!certain && !texts[by].includes(SIGNS[by].possible)) continue;
        this.note({ e: "reported", by, certain, node: node.name });
        ways.push(by);
      }
    }
    return ways;
  }

  /** Waits until a loss has been reported in every way, or until it is too late for that. */
  async untilReported() {
    const ways = new Set();
    for (const end = Date.now() + NOTICE_MS; ways.size < REPORTS.length && Date.now() < end; await sleep(LOOK_MS)) {
      for (const by of await this.look()) ways.add(by);
    }
  }
}
