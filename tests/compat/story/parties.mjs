// A client and a worker who speak REST, so that the story decides when each thing happens.

import assert from "node:assert/strict";
import { Fleet } from "../../harness/queues.mjs";
import { until } from "../../harness/server.mjs";
import { HOUR_MS } from "../../harness/time.mjs";

/** Hidden from discovery, whose answer would depend on who is online. */
export const UNLISTED = { more: { visible_to: "owner" } };

export const identity = ({ id, key }) => ({ id, key });

/** A fleet with one `provider` of its capability. */
export class Parties extends Fleet {
  static async make(server, capability) {
    const owner = await server.user();
    const client = await server.agent({ owner, ...UNLISTED });
    const provider = await server.agent({ owner, capabilities: [capability], ...UNLISTED });
    return Parties.on(server, { capability, owner, client, provider });
  }

  /** The parties that a release has `kept`, on the node that opened its store. */
  static on(server, kept) {
    return Object.assign(new Parties(), { node: server, ...kept });
  }

  get kept() {
    const { capability, owner, client, provider } = this;
    return { capability, owner: { token: owner.token }, client: identity(client), provider: identity(provider) };
  }

  /** Claims a task as soon as it can be claimed, and gives the claim. */
  claim({ id }) {
    return until(`a claim of ${id}`, async () => {
      const { status, data } = await this.ask(this.provider, `POST /${id}/claim`, { lease_ms: HOUR_MS });
      return status === 200 && data;
    });
  }

  async assertUnclaimable({ id }, why) {
    assert.equal((await this.ask(this.provider, `POST /${id}/claim`)).status, 409, why);
  }

  /** Streams texts and parts. */
  async write({ task, attempt }, ...outputs) {
    for (const output of outputs) {
      const chunk = typeof output === "string" ? { content: output } : { part: output };
      await this.ok(this.provider, `POST /${task.id}/chunk`, { attempt, ...chunk });
    }
  }

  /** Ends a claim with `complete`, `fail` or `release`. */
  end({ task, attempt }, how, body) {
    return this.ok(this.provider, `${how === "release" ? "POST" : "PUT"} /${task.id}/${how}`, { attempt, ...body });
  }

  /** Claims a task, streams the outputs and completes it. */
  async respond(task, ...outputs) {
    const claim = await this.claim(task);
    await this.write(claim, ...outputs);
    await this.end(claim, "complete");
    return task;
  }

  history({ id }) {
    return this.ok(this.provider, `GET /${id}/history`);
  }
}
