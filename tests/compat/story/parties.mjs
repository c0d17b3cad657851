// A client and a worker who speak REST, so that the story decides when each thing happens.

import assert from "node:assert/strict";
import { answers } from "../../harness/conversations.mjs";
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

  /** Waits until a task is parked, and returns it. */
  parked(task) {
    return this.#settles(task, "parked", ({ status, waiting_for }) => status === "pending" && waiting_for?.length > 0);
  }

  completed(task) {
    return this.#settles(task, "completed", ({ status }) => status === "completed");
  }

  failed(task) {
    return this.#settles(task, "failed", ({ status }) => status === "failed");
  }

  /** Unlike `reaches`, this fails at once, with the task's error, if the task ends in another way. */
  #settles(task, state, isReached) {
    return until(`the task ${task.name ?? task.id} is ${state}`, async () => {
      const shown = await this.show(task);
      if (isReached(shown)) return shown;
      const problem = `the task ${task.name ?? task.id} is ${shown.status}: ${JSON.stringify(shown.error)}`;
      assert.ok(!["completed", "failed", "cancelled"].includes(shown.status), problem);
      return false;
    });
  }

  /** Answers a task's first open question as soon as it has one. */
  async answer(task, value) {
    const question = await until("a question", async () => (await this.show(task)).questions?.[0]);
    await this.ok(this.client, `POST /${task.id}/answers`, answers(question.id, value));
  }

  notify({ id }, name, body, key) {
    return this.ok(this.client, `POST /${id}/events`, { name, body, key });
  }

  retry({ id }, from) {
    return this.ok(this.client, `POST /${id}/retry`, { from });
  }

  history({ id }) {
    return this.ok(this.provider, `GET /${id}/history`);
  }
}
