// The base of the clients that keep making requests, and repeat each request until it is answered.

import { Client } from "./client.mjs";

/** Pause before something is tried again, ms. */
const AGAIN_MS = 200;
/** How long a request may take, ms. */
const REQUEST_MS = 15_000;

export const later = (ms = AGAIN_MS) => new Promise((resolve) => setTimeout(resolve, ms));

/** How often a client looks what is due, for each that it makes. */
const LOOKS = 4;

/**
 * A client that makes something each `everyMs`, with at most `window` under way, until it is told to be quiet. What could
 * not be begun in time, as a node was away, is made up for.
 */
export class Maker extends Client {
  made = 0;
  /** What is under way. */
  pending = [];
  lastSeq = 0;
  quiet = false;

  start() {
    const begun = Date.now();
    this.timer = setInterval(() => {
      const due = Math.min(Math.floor((Date.now() - begun) / this.plan.everyMs), this.plan.most ?? Infinity);
      while (!this.quiet && !this.ended && this.made < due && this.pending.length < this.plan.window)
        this.#run({ n: ++this.made });
    }, this.plan.everyMs / LOOKS);
  }

  async #run(deal) {
    this.pending.push(deal);
    await this.make(deal).catch((error) => this.ended || this.failed(`deal ${deal.n}: ${error.stack}`));
    this.pending.splice(this.pending.indexOf(deal), 1);
  }

  /** One request, until it is answered with something that is not to be tried again: { status, data, reason, tries }. */
  async rest(method, path, key, body, headers = {}) {
    for (let tries = 1; !this.ended; tries++) {
      const answer = await this.#once(method, path, key, body, headers).catch((error) => ({
        status: 0,
        reason: error.cause?.code ?? error.name,
      }));
      if (answer.status > 0 && answer.status < 500 && !(answer.reason && this.world.mayRetry(answer.reason)))
        return { ...answer, tries };
      this.note({ e: "retried", why: answer.reason ?? String(answer.status) });
      await later();
    }
    throw new Error("ended");
  }

  /** Reads until the answer is final or the time `end` has come, and returns the last answer. */
  async poll(path, key, isFinal, end) {
    for (;;) {
      const answer = await this.rest("GET", path, key);
      if (isFinal(answer) || Date.now() > end) return answer;
      await later(1_000);
    }
  }

  async #once(method, path, key, body, headers) {
    const options = {
      method,
      headers: { ...(key && { "x-api-key": key }), "content-type": "application/json", ...headers },
      signal: AbortSignal.timeout(REQUEST_MS),
    };
    if (body !== undefined) options.body = JSON.stringify(body);
    const response = await fetch(this.plan.base + path, options);
    const text = await response.text();
    // Of the balancer, when it has nobody to ask, there is nothing to read.
    const parsed = text.startsWith("{") ? JSON.parse(text) : {};
    return { status: response.status, data: parsed.data ?? parsed, text, reason: parsed.errors?.[0]?.details?.reason };
  }

  end() {
    clearInterval(this.timer);
    super.end();
  }
}
