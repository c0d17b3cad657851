// Gives a store a long history: real tasks first, and then copies of their rows.

import { mock } from "node:test";
import { Worker } from "muster-agents";
import { Client } from "muster-agents/client";
import { query, urlOf } from "../../harness/stored.mjs";
import { together } from "../main-job/scenarios.mjs";

/** The tasks that are copied. */
export const REAL_TASKS = 1_000;
/** The time between two copies. The first four bytes of an id count these. */
const APART_MS = 65_536;
/** The columns of each table that hold an id or a hash of the copied rows. */
const IDS = {
  tasks: ["id", "parent", "root", "conversation"],
  timeline: ["task"],
  streams: ["task"],
  steps: ["task", "child"],
  task_tags: ["task"],
  dead_letters: ["task"],
  task_usage: ["task"],
  conversations: ["id", "head", "last_turn"],
  turns: ["task", "conversation", "previous", "key"],
  turn_parts: ["task"],
  messages: ["id"],
};
const TIMES = ["at", "created_at", "updated_at", "started_at", "ended_at", "inserted_at"];

async function handle(task) {
  await task.step("model", () => task.use({ tokens: 100 }));
  if (task.input.fails) throw Object.assign(new Error("It has failed."), { name: task.input.fails });
  if (task.input.calls) await task.call("chat", {});
  await task.write("word ".repeat(40));
}

/** A user with a site and a worker. */
export class Tenant {
  static async add(server) {
    const owner = await server.user();
    const site = await server.agent({ owner });
    const worker = await server.agent({ owner, capabilities: ["chat", "rare"] });
    return Object.assign(new Tenant(), { server, owner, site, worker });
  }

  /** Runs `count` tasks. `taskOf(n)` gives the arguments of `submit`. Returns their ids. */
  async run(count, taskOf) {
    const { url } = this.server;
    const [client, worker] = [new Client({ url, key: this.site.key }), new Worker({ url, key: this.worker.key })];
    for (const capability of ["chat", "rare"]) worker.task(capability, { slots: 64 }, handle);
    // The worker would print each of the intended failures.
    const quiet = mock.method(console, "error", () => undefined);
    const serving = worker.serve();
    const ids = [];
    await together(20, async (first) => {
      for (let n = first; n < count; n += 20) {
        const [capability, input, options] = taskOf(n);
        const task = await client.submit(capability, input, { tries_max: 1, ...options });
        await (input.fails ? task.result().catch(() => undefined) : task.result());
        ids[n] = task.id;
      }
    });
    worker.stop();
    await serving;
    quiet.mock.restore();
    return ids;
  }

  async sendMessages(count) {
    const body = { to_agent_id: this.worker.id, type: "note", payload: {} };
    for (let n = 0; n < count; n += 1) {
      const { id } = await this.server.ok("POST", "/api/v1/messages", { key: this.site.key, body });
      await this.server.ok("POST", `/api/v1/messages/${id}/acknowledge`, { key: this.worker.key, body: {} });
    }
  }
}

/** Copies the rows that a store has at one moment, again and again. The node must be stopped for each call. */
export class Copier {
  copies = 0;
  newest = Math.floor(Date.now() / APART_MS) - 100;

  constructor(server) {
    this.server = server;
    this.isPostgres = Boolean(urlOf(server));
  }

  async keepOriginals() {
    for (const table of Object.keys(IDS))
      await query(this.server, `CREATE TABLE original_${table} AS SELECT * FROM ${table}`);
  }

  /** Adds copies, each older than the last, until there are `count`. */
  async copyUntil(count) {
    const prefix = (k) => (this.newest - k).toString(16).padStart(8, "0");
    const literal = (k) => (this.isPostgres ? `'\\x${prefix(k)}'::bytea` : `x'${prefix(k)}'`);
    const numbers = Array.from({ length: count - this.copies }, (_, n) => count - n);
    const copies = `WITH copies (k, prefix) AS (VALUES ${numbers.map((k) => `(${k}, ${literal(k)})`)})`;
    // Rows are written in the order of their age, as in a real store.
    for (const table of Object.keys(IDS)) {
      const columns = await this.#columnsOf(table);
      const values = columns.map((column) => this.#copied(table, column));
      await query(
        this.server,
        `${copies} INSERT INTO ${table} (${columns}) SELECT ${values} FROM copies CROSS JOIN original_${table} AS o
        ORDER BY k DESC, o.${IDS[table][0]}`,
      );
    }
    this.copies = count;
    if (this.isPostgres) await query(this.server, "VACUUM ANALYZE");
  }

  async #columnsOf(table) {
    const sql = this.isPostgres
      ? `SELECT column_name FROM information_schema.columns WHERE table_name = '${table}' AND is_generated = 'NEVER'`
      : `SELECT name FROM pragma_table_info('${table}')`;
    return (await query(this.server, sql)).split("\n");
  }

  #copied(table, column) {
    if (IDS[table].includes(column)) {
      return this.isPostgres
        ? `encode(prefix || substr(uuid_send(o.${column}), 5), 'hex')::uuid`
        : `CAST(prefix || substr(o.${column}, 5) AS BLOB)`;
    }
    if (TIMES.includes(column)) return `o.${column} - CAST(k + 100 AS bigint) * ${APART_MS}`;
    const changed = {
      // The copies' chunks and idempotency keys have expired.
      "tasks.has_chunks": "false",
      "tasks.request": "NULL",
      "streams.first_seq": "o.last_seq + 1",
      "conversations.name": "o.name || '-' || k",
      "messages.seq": `o.seq - k * ${REAL_TASKS}`,
    };
    return changed[`${table}.${column}`] ?? `o.${column}`;
  }
}
