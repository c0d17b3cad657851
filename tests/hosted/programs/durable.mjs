// Agents with timers and a database, and agents that call each other. Tests reach their methods through stubs.

import { setTimeout as sleep } from "node:timers/promises";
import { Agent, callable, getAgentByName } from "muster-agents";

export class Clock extends Agent {
  initialState = [];

  async onStart() {
    if (this.name === "recovering") await this.schedule("* * * * * *", "note", "cron");
  }

  note(payload, item) {
    this.setState([...this.state, { payload, type: item?.type, at: Date.now() }]);
  }

  notes() {
    return this.state;
  }

  scheduleAt(time, payload) {
    return this.schedule(new Date(time), "note", payload);
  }

  fail(payload) {
    this.note(payload);
    throw new Error(`${payload} failed`);
  }

  onError(error) {
    this.note(error.message);
  }

  async work({ n }) {
    this.note(`begin ${n}`);
    await sleep(10 - n);
    this.note(`end ${n}`);
  }

  queueAll(numbers) {
    return Promise.all(numbers.map((n) => this.queue("work", { n })));
  }

  async block() {
    this.note("blocked");
    await new Promise((resolve) => (this.unblock = resolve));
  }

  async scheduleMany(count) {
    await Promise.all(Array.from({ length: count }, (_, n) => this.schedule(3_600, "note", `${n}`.padEnd(60_000))));
  }

  count() {
    return this.getSchedules().length;
  }

  succeedAt(wanted) {
    return this.retry((attempt) => (attempt === wanted ? attempt : Promise.reject(new Error(`attempt ${attempt}`))), {
      baseDelayMs: 1,
    });
  }
}

export class Peer extends Agent {
  async onStart(props) {
    await sleep(100);
    this.props = props;
    this.startedAt = Date.now();
  }

  about(greeting = "hello") {
    return { greeting, props: this.props, startedAt: this.startedAt };
  }

  @callable() async visit([next, ...rest]) {
    return next === undefined
      ? this.name
      : `${this.name} ${await (await getAgentByName(this.env.Peer, next)).visit(rest)}`;
  }

  @callable() async reach(className) {
    return getAgentByName(className, "any").catch(({ name, retry }) => ({ name, retry }));
  }

  async onRequest(request) {
    return new Response(await request.arrayBuffer(), {
      status: 202,
      headers: { "x-path": new URL(request.url).pathname },
    });
  }
}

export class Notebook extends Agent {
  onStart() {
    this.sql`CREATE TABLE IF NOT EXISTS notes (text TEXT UNIQUE, data BLOB, at INTEGER DEFAULT (unixepoch()))`;
  }

  @callable() add(text) {
    this.sql`INSERT INTO notes (text) VALUES (${text})`;
  }

  async destroyAndWrite() {
    await this.destroy();
    this.setState("too late");
  }

  @callable() texts() {
    return this.sql`SELECT text FROM notes ORDER BY rowid`.map(({ text }) => text);
  }

  @callable() addAll(texts) {
    this.ctx.storage.transactionSync(() => {
      for (const text of texts) {
        this.sql`INSERT INTO notes (text, data) VALUES (${text}, randomblob(300000))`;
        this.broadcast("a frame in the middle of a transaction");
      }
    });
  }

  @callable() query(sql, ...bindings) {
    return this.ctx.storage.sql
      .exec(sql, ...bindings)
      .raw()
      .toArray();
  }

  @callable() roundTrip(bytes) {
    return [...new Uint8Array(this.ctx.storage.sql.exec("SELECT ? AS data", new Uint8Array(bytes).buffer).one().data)];
  }
}
