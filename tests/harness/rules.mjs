// A fleet's rules.

import { credentialOf } from "./rest.mjs";

export class Rules {
  constructor(fleet, at = fleet.node) {
    Object.assign(this, { fleet, at });
  }

  ask(method, name, body, query = "") {
    const path = `/api/v1/rules/${encodeURIComponent(name)}${query}`;
    return this.at.request(method, path, { ...credentialOf(this.fleet.client), body });
  }

  async #ok(...request) {
    const answer = await this.ask(...request);
    if (answer.status !== 200) throw new Error(answer.text);
    return answer.data;
  }

  set(name, rule) {
    return this.#ok("PUT", name, rule);
  }

  delete(name) {
    return this.#ok("DELETE", name);
  }

  async use(name, value) {
    return (await this.#ok("GET", name, undefined, value && `?${new URLSearchParams({ value })}`)).in_use;
  }
}
