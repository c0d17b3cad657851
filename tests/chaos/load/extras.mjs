// The loads that a scenario names after `with`: their accounts, and the plans of their clients.
//
//   mail       messages to an agent on the Phoenix socket, and to two agents at /v1
//   channels   a channel with history at /v1, and a channel whose members change their metadata at every reconnect
//   progress   a provider that reports much progress before it completes a task
//   jobs       queued tasks, which a worker of the TypeScript library answers in steps
//
// A client that `roams` loses its network in the step `vanish`.

import { JOB_CAPABILITY } from "./jobs.mjs";
import { range } from "./many.mjs";

/** The most messages that a channel retains. The publisher stops there, so that none expires. */
const HISTORY_MAX = 10_000;
/** Tokens this short often expire while their subscriber has no network. */
const SHORT_TOKEN_SECONDS = 12;

/** The settings that the loads need. The limit on joins leaves room for all watchers, but not for progress reports. */
export function extraLimits({ extras = [] }, clients) {
  if (!extras.includes("progress")) return [];
  const joins = 60 + Math.ceil(clients / 5);
  return [`limits.joins_per_agent={tokens=${joins},period_ms=60000,burst=${joins}}`];
}

export class Extras {
  /** Agents that may be online more than once, which the checks of `agents:discovery` leave out. */
  unwatched = [];

  /** `add` takes the plan of each client. */
  constructor({ cluster, add }) {
    Object.assign(this, { cluster, front: cluster.front, add });
  }

  async start(names) {
    if (names.length === 0) return;
    this.owner = await this.front.user("Owner of the app");
    this.app = await this.front.ok("POST", "/api/v1/apps", { token: this.owner.token, body: { name: "Chaos" } });
    for (const name of names) await this[name]();
  }

  #changeApp(method, path, body) {
    return this.front.ok(method, `/api/v1/apps/${this.app.id}${path}`, { token: this.owner.token, body });
  }

  async #agent(name, more = {}) {
    const agent = await this.front.agent({ owner: this.owner, name, price: "0", ...more });
    this.unwatched.push(agent.id);
    return agent;
  }

  async mail() {
    const bound = [];
    for (const [n, kind] of ["mailbox", "peer-mailbox", "peer-mailbox"].entries()) {
      const from = await this.#agent(`Writer ${n}`);
      const to = await this.#agent(`Recipient ${n}`);
      if (kind === "peer-mailbox") bound.push(to.id);
      this.add({ c: `recipient-${n}`, kind, key: to.key, inbox: to.id, roams: true });
      this.add({ c: `writer-${n}`, kind: "sender", key: from.key, to: to.id, everyMs: 1_000, window: 4, audits: true });
    }
    await this.#changeApp("PATCH", "", { agents: bound });
  }

  async channels() {
    const appKey = await this.#changeApp("POST", "/keys", { type: "secret" });
    await this.#changeApp("PUT", "/namespaces/log", { history_messages: HISTORY_MAX, history_ms: 86_400_000 });

    const log = { appKey, channel: "log" };
    const roaming = { ...log, roams: true, tokenSeconds: SHORT_TOKEN_SECONDS };
    this.add({ c: "publisher", kind: "publisher", ...log, everyMs: 400, window: 1, most: HISTORY_MAX });
    this.add({ c: "subscriber-0", kind: "subscriber", ...log });
    this.add({ c: "subscriber-1", kind: "subscriber", ...roaming });
    this.add({ c: "subscriber-2", kind: "official-subscriber", ...roaming });

    const lobby = { appKey, channel: "lobby" };
    for (const n of range(2)) this.add({ c: `member-${n}`, kind: "member", ...lobby, roams: true });
    for (const node of this.cluster.nodes)
      this.add({ c: `observer-${node.name}`, kind: "observer", ...lobby, base: node.url });
  }

  async progress() {
    const client = await this.#agent("Client of the reporter");
    const provider = await this.#agent("Reporter");
    this.add({
      c: "reporter",
      kind: "reporter",
      key: provider.key,
      provider: provider.id,
      clientKey: client.key,
      everyMs: 8_000,
      window: 1,
    });
  }

  async jobs() {
    const client = await this.#agent("Submitter");
    const worker = await this.#agent("Job worker", { capabilities: [JOB_CAPABILITY] });
    this.add({ c: "job-worker", kind: "job-worker", key: worker.key, roams: true });
    this.add({ c: "submitter", kind: "submitter", key: client.key, everyMs: 1_500, window: 2 });
  }
}
