// The schedules of a fleet's client, or of one of its end users.

import assert from "node:assert/strict";
import { credentialOf } from "./rest.mjs";

export class Schedules {
  constructor(fleet, user) {
    Object.assign(this, { fleet, user });
  }

  ask(method, path, body, at = this.fleet.node) {
    const query = this.user ? `?external_client=${encodeURIComponent(this.user)}` : "";
    return at.request(method, `/api/v1/schedules${path}${query}`, { ...credentialOf(this.fleet.client), body });
  }

  async ok(...request) {
    const answer = await this.ask(...request);
    assert.ok(answer.status < 300, answer.text);
    return answer.data;
  }

  /** The body of a schedule for the fleet's capability. */
  body({ task, ...timing }) {
    return { ...timing, task: { capability: this.fleet.capability, ...task } };
  }

  set(name, fields, at) {
    return this.ok("PUT", `/${encodeURIComponent(name)}`, this.body(fields), at);
  }

  show(name) {
    return this.ok("GET", `/${encodeURIComponent(name)}`);
  }

  async names() {
    return (await this.ok("GET", "")).map(({ name }) => name).sort();
  }

  /** What became of its last times, the oldest first. */
  async outcomes(name) {
    return (await this.show(name)).runs.map(({ outcome }) => outcome).reverse();
  }
}
