// A project with a guard, routes of its own and one class. `POST /agents/note/NAME` calls a method; `POST /env/NAME` a binding's.

import { DurableObject } from "cloudflare:workers";

export class Note extends DurableObject {
  start = crypto.randomUUID();
  waiting = [];

  fetch(request) {
    request.signal.addEventListener("abort", () => console.log("the client left"));
    if (request.method === "PUT") return new Response(new ReadableStream());
    const [client, server] = Object.values(new WebSocketPair());
    this.ctx.acceptWebSocket(server, ["reader"]);
    server.serializeAttachment(new Set([request.headers.get("user")]));
    return new Response(null, { status: 101, webSocket: client, headers: { "sec-websocket-protocol": "second" } });
  }

  async webSocketMessage(socket, message) {
    if (message.length > 1e5) await new Promise((resolve) => (this.isOpen ? resolve() : this.waiting.push(resolve)));
    socket.send(
      JSON.stringify({ start: this.start, tags: this.ctx.getTags(socket), user: [...socket.deserializeAttachment()] }),
    );
  }

  add(amount = 1) {
    this.ctx.storage.kv.put("count", (this.ctx.storage.kv.get("count") ?? 0) + amount);
    return this.ctx.storage.kv.get("count");
  }

  open() {
    this.isOpen = true;
    return this.waiting.map((resolve) => resolve()).length;
  }

  async addAcrossSync() {
    const count = this.add(0);
    this.ctx.storage.kv.put("begun", crypto.randomUUID());
    await this.ctx.storage.sync();
    this.ctx.storage.kv.put("count", count + 1);
  }

  alarm() {
    console.log(`alarm ${this.add()}`);
  }

  remind(ms) {
    this.ctx.storage.setAlarm(Date.now() + ms);
  }

  addUnawaited(ms) {
    globalThis.setTimeout(() => console.log(`unawaited ${this.add()}`), ms);
  }

  async addSlowly(ms) {
    console.log("adding slowly");
    await new Promise((resolve) => setTimeout(resolve, ms));
    return this.add();
  }

  /** The test stops Muster, and then lets this go on. */
  async addAndReport(url) {
    await fetch(`${url}/before`);
    await fetch(`${url}/${this.add()}`);
  }

  addInFacet() {
    return this.ctx.storage.transaction(async (transaction) => {
      this.add();
      const count = await this.ctx.facets.get("part", () => ({ class: this.ctx.exports.Note })).add();
      transaction.rollback();
      return count;
    });
  }

  query(sql) {
    return this.ctx.storage.sql.exec(sql).raw().toArray();
  }

  clear() {
    return this.ctx.storage.deleteAll();
  }
}

export { Note as Page };

export default {
  async fetch(request, env) {
    const { pathname, searchParams } = new URL(request.url);
    const [, area, binding, name] = pathname.split("/");
    if (searchParams.get("pass") !== "open") return new Response("no", { status: 401 });
    if (area === "about")
      return Response.json([
        env.GREETING,
        env.LIMITS,
        process.env.SECRET,
        env.MUSTER_KEY,
        request.headers.get("cookie"),
        await request.text(),
      ]);
    if (area === "page") return env.ASSETS.fetch("http://any/guide");
    if (area === "proxy") return fetch(new URL("/agents/note/far?pass=open", request.url), request);
    if (area === "upstream")
      return fetch(searchParams.get("url"), request).then((response) => new Response(response.body, response));
    const target = area === "env" ? env[binding] : env.Note.getByName(name);
    if (request.method === "GET") return target.fetch(request, { headers: { upgrade: "websocket", user: "ada" } });
    if (request.method === "PUT") return target.fetch(request);
    const [method, ...args] = await request.json();
    return Response.json((await target[method](...args)) ?? null);
  },
};
