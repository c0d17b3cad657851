// Agents of this library that count on what Cloudflare's platform does.

import { setTimeout as sleep } from "node:timers/promises";
import { isDeepStrictEqual } from "node:util";
import { Agent, callable, getAgentByName } from "agents";
import { env } from "cloudflare:workers";

const withSecretKey = (url) => new Response(`the secret data at ${url}`);

export class Vault extends Agent {
  initialState = { secret: 1 };

  fetch(request) {
    return request.url.includes("pass=open")
      ? super.fetch(request).then((response) => new Response(response.body, response))
      : new Response("no", { status: 401 });
  }

  onRequest() {
    return new Response("private");
  }
}

export class Scraper extends Agent {
  /** A helper that only has the name of the hook. */
  fetch = (url) => withSecretKey(url);
}

export class Sleeper extends Agent {
  static options = { sleepAfterMs: 1 };

  initialState = { count: 0 };

  onMessage(connection) {
    this.state.count += 1;
    connection.setState({ seen: false }).seen = true;
    const lateCalls = [() => this.broadcast("late"), () => connection.send("late"), () => this.setState({ count: 9 })];
    this.signal.addEventListener("abort", async () => {
      const outcomes = await Promise.allSettled(lateCalls.map(async (call) => call()));
      const stopped = outcomes.filter(({ reason }) => /has stopped/.test(reason));
      console.log(`${stopped.length} late calls threw`);
    });
  }
}

export class Insomniac extends Agent {
  static options = { access: "anyone", sleepAfterMs: 1, hibernate: false, hungScheduleTimeoutSeconds: 0.1 };
  messages = 0;

  async onRequest() {
    this.setState({ failure: new Error("lost") });
    await this.schedule(0, "hang");
    return new Response();
  }

  hang() {
    return new Promise(() => undefined);
  }

  async onMessage(connection) {
    const probe = env.Probe.getByName("far", { routingRetry: { maxAttempts: 2 }, locationHint: "weur" });
    this.messages += 1;
    connection.send(await probe.echo(`message ${this.messages}`));
  }
}

export class Probe extends Agent {
  onRequest() {
    return new Response(new ReadableStream({ start: (controller) => controller.enqueue(new Uint8Array(1)) }));
  }

  onMessage(connection, message) {
    connection.send(message);
    // A turn of a chat goes on while the client may want to stop it.
    return message.length > 1e6 ? new Promise(() => undefined) : undefined;
  }

  @callable()
  query(...query) {
    return this.ctx.storage.sql
      .exec(...query)
      .raw()
      .toArray();
  }

  @callable()
  overflow() {
    this.query("SELECT ? LIKE ?", "a".repeat(400), "%a".repeat(400));
    this.overflow();
  }

  @callable()
  async count() {
    await this.ctx.storage.put("count", ((await this.ctx.storage.get("count")) ?? 0) + 1);
    return this.ctx.storage.kv.get("count");
  }

  echo(value) {
    return value;
  }

  @callable()
  async clones() {
    const other = await getAgentByName(env.Probe, "other");
    const values = [
      new ArrayBuffer(3),
      new Float32Array([1.5]),
      new Map([[1, new Set([2n])]]),
      new Date(5),
      [undefined, NaN],
      { $clone: "x" },
    ];
    const response = await other.echo(new Response("x", { status: 201 }));
    return [
      isDeepStrictEqual(await Promise.all(values.map((value) => other.echo(value))), values),
      response.status,
      await response.text(),
      await other.echo(() => 1).catch(({ name }) => name),
    ];
  }

  @callable()
  async nextRun(cron) {
    const { id, time } = await this.schedule(cron, "echo");
    await this.cancelSchedule(id);
    return time;
  }

  @callable()
  async withoutPayload() {
    await this.queue("tell");
    await this.queue("tell", null);
  }

  tell(payload = "default") {
    this.broadcast(`got ${payload}`);
  }

  @callable()
  turn(n) {
    if (n === 20) return this.broadcast("all turns");
    return this.ctx.waitUntil(sleep(1).then(() => env.Probe.getByName(`talker-${(n + 1) % 2}`).turn(n + 1)));
  }

  @callable()
  async edit(steps) {
    for (let step = 1; step <= steps; step += 1) this.setState({ step, text: await sleep(20, "x".repeat(2e6)) });
  }
}

export default { fetch: async (request) => (await getAgentByName(env.Vault, "main")).fetch(request) };
