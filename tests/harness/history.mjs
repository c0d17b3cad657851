// Writes a large fleet and its past straight into a node's store, which takes seconds where the API would take hours.

import { idAt, idIn, numbersBelow, query, urlOf } from "./stored.mjs";

const MESSAGE_LIFETIME_MS = 100 * 3_600_000;

/**
 * Each `add` method writes `count` rows. Its other arguments are SQL expressions, in which `n` is the number of the row.
 * Agents are given by their numbers, which wrap around. The agent with the number `n` belongs to `users[n % users.length]`.
 */
export class StoredHistory {
  /** `start` is the time at which the agents were registered. */
  constructor(server, { users, agentCount, start }) {
    this.server = server;
    this.users = users;
    this.agentCount = agentCount;
    this.start = start;
  }

  #agentId(number) {
    return idAt(this.server, this.start, `(${number}) % ${this.agentCount}`);
  }

  #ownerId(number) {
    const idType = urlOf(this.server) ? "uuid" : "BLOB";
    const cases = this.users.map((user, index) => `WHEN ${index} THEN CAST(${idIn(this.server, user)} AS ${idType})`);
    return `CASE (${number}) % ${this.agentCount} % ${this.users.length} ${cases.join(" ")} END`;
  }

  #insert(table, count, values) {
    // Foreign keys and triggers would take PostgreSQL far longer than writing the rows.
    const unchecked = urlOf(this.server) ? "SET session_replication_role = replica;" : "";
    return query(this.server, `${unchecked} INSERT INTO ${table} ${numbersBelow(count)} SELECT ${values} FROM numbers`);
  }

  addAgents(name = "'Agent ' || n") {
    return this.#insert(
      `agents (id, owner, name, did, capabilities, pricing_model, base_price, protocol_versions, metadata, status,
        reputation, created_at, updated_at)`,
      this.agentCount,
      `${this.#agentId("n")}, ${this.#ownerId("n")}, ${name}, 'did:test:' || n, '[]', 'fixed', 0, '[]', '{}', 'active',
        2.5, ${this.start}, ${this.start}`,
    );
  }

  addTasks(count, { from, to, at }) {
    return this.#insert(
      "tasks (id, status, client, client_owner, provider, capability, input, created_at, updated_at, ended_at, has_chunks)",
      count,
      `${idAt(this.server, at, "n")}, 'completed', ${this.#agentId(from)}, ${this.#ownerId(from)}, ${this.#agentId(to)},
        'old', '"${"word ".repeat(40)}"', ${at}, ${at}, ${at}, false`,
    );
  }

  addMessages(count, { from, to, at }) {
    return this.#insert(
      "messages (id, from_agent, to_agent, open, status, guarantee, version, inserted_at, expires_at, kind, payload)",
      count,
      `${idAt(this.server, at, "n")}, ${this.#agentId(from)}, ${this.#agentId(to)}, false, 'acknowledged',
        'at_least_once', '1.0', ${at}, ${this.start + MESSAGE_LIFETIME_MS}, 'note', '{}'`,
    );
  }

  /** Pays for tasks through escrow, and can be called only once. `task` is a task's number, and `at` is its time. */
  async addPayments(count, { from, to, at, task = "n", micros = 1_000_000 }) {
    const taskId = idAt(this.server, at, task);
    const accounts = "ledger_accounts (kind, account, side, holder, balance)";
    await this.#insert(accounts, this.agentCount, `'agent', ${this.#agentId("n")}, 0, NULL, 0`);
    await this.#insert(accounts, count, `'escrow', ${taskId}, 0, ${this.#agentId(from)}, 0`);

    const postings = "ledger_postings (kind, account, side, entry, delta)";
    for (const [step, kind, debited, credited] of [
      [1, "escrow_hold", `'agent', ${this.#agentId(from)}`, `'escrow', ${taskId}`],
      [2, "escrow_release", `'escrow', ${taskId}`, `'agent', ${this.#agentId(to)}`],
    ]) {
      const entry = idAt(this.server, `${at} + ${step}`, "n");
      await this.#insert(
        "ledger_entries (id, kind, operation, at)",
        count,
        `${entry}, '${kind}', '${kind}:' || n, ${at}`,
      );
      await this.#insert(postings, count, `${debited}, 0, ${entry}, -(${micros})`);
      await this.#insert(postings, count, `${credited}, 0, ${entry}, ${micros}`);
    }
  }
}
