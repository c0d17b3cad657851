// Runs one case for each request, the same on workerd and on Muster. Without a query it lists them.

import { DurableObject, WorkerEntrypoint } from "cloudflare:workers";
import { nap, shown } from "./common.mjs";
import sockets from "./sockets.mjs";
import inside from "./storage.mjs";
import stubs, { Counter } from "./stubs.mjs";

const outside = { ...stubs, ...sockets };

export class Part extends DurableObject {
  async add() {
    const count = ((await this.ctx.storage.get("count")) ?? 0) + 1;
    await crypto.subtle.digest("SHA-256", await crypto.subtle.digest("MD5", new Uint8Array(1)));
    await this.ctx.storage.put("count", count);
    return count;
  }

  addBelow() {
    return this.ctx.facets.get("below", () => ({ class: this.ctx.exports.Part })).add();
  }

  about() {
    return [this.ctx.id, this.ctx.props];
  }

  async fetch(request) {
    const { pathname, searchParams } = new URL(request.url);
    if (pathname === "/echo") return new Response(await request.arrayBuffer());
    if (pathname === "/blocked") {
      const copy = new Request(request).clone();
      return new Response(await this.ctx.blockConcurrencyWhile(() => copy.text()));
    }
    if (pathname === "/add") return Response.json(await request.text().then(() => this.add()));
    if (pathname === "/endless")
      return new Response(
        new ReadableStream({ pull: (controller) => nap(10).then(() => controller.enqueue(new Uint8Array([9]))) }),
      );
    if (pathname === "/refuse") return new Response("no", { status: 403 });
    if (pathname === "/fail") throw new RangeError("in fetch");
    if (pathname === "/nothing") return undefined;
    const [client, server] = Object.values(new WebSocketPair());
    if (pathname === "/listening") {
      server.accept();
      server.addEventListener("message", ({ data }) => server.send(`heard ${data}`));
    } else {
      this.ctx.setWebSocketAutoResponse(new WebSocketRequestResponsePair("ping", "pong"));
      this.ctx.acceptWebSocket(server, searchParams.getAll("tag"));
      server.serializeAttachment(new Map([["since", new Date(7)]]));
      server.send("welcome");
    }
    return new Response(null, { status: 101, webSocket: client });
  }
}

export class Subject extends Part {
  field = 1;
  #memory = { callbacks: 0, closes: [] };
  #kept;

  constructor(ctx, env) {
    super(ctx, env);
    ctx.blockConcurrencyWhile(async () => (this.loaded = await nap(20).then(() => "loaded")));
  }

  get property() {
    return this.loaded;
  }

  get kept() {
    return { add: (amount) => this.#kept.add(amount) };
  }

  async run(name) {
    return shown(await inside[name](this.ctx, this));
  }

  alarm(info) {
    return this.onAlarm?.(info);
  }

  echo(value) {
    return value;
  }

  hasId(text) {
    return [this.ctx.id.toString() === text, this.ctx.id.name];
  }

  memory() {
    return this.#memory;
  }

  counter() {
    return new Counter();
  }

  async use(counter) {
    this.#kept = counter;
    return [await counter.add(3), await counter.value];
  }

  callBack(callback) {
    this.#memory.callbacks += 1;
    return callback(21);
  }

  fill(stream) {
    return new Response("abc").body.pipeTo(stream);
  }

  fail(name) {
    throw Object.assign(name === "Own" ? Object.assign(new Error("own"), { name }) : new TypeError("typed"), {
      code: 7,
    });
  }

  reset() {
    this.ctx.storage.kv.put("count", 100);
    this.ctx.abort("on purpose");
  }

  failBlocked() {
    return this.ctx.blockConcurrencyWhile(() =>
      this.ctx.storage.put("count", 200).then(() => Promise.reject(new Error("while blocked"))),
    );
  }

  sockets(tag) {
    return this.ctx
      .getWebSockets(tag)
      .map((socket) => [
        this.ctx.getTags(socket),
        socket.deserializeAttachment(),
        this.ctx.getWebSocketAutoResponseTimestamp(socket) instanceof Date,
      ]);
  }

  webSocketMessage(socket, message) {
    if (message === "close") socket.close(4000, "asked");
    else socket.send(message);
  }

  webSocketClose(socket, ...how) {
    this.#memory.closes.push([...how, socket.readyState, this.ctx.getWebSockets().length]);
    socket.close(1000);
  }
}

export class Broken extends DurableObject {
  constructor(ctx, env) {
    super(ctx, env);
    throw new Error("in the constructor");
  }
}

export class Service extends WorkerEntrypoint {
  greet(name) {
    return [name, this.ctx.props];
  }
}

export default {
  async fetch(request, env) {
    const name = new URL(request.url).searchParams.get("case");
    if (name === null) return Response.json(Object.keys({ ...inside, ...outside }));
    const stub = env.SUBJECT.getByName(name);
    const running = name in inside ? stub.run(name) : outside[name](stub, env).then(shown);
    return running.then(
      (answer) => Response.json(answer),
      (error) => new Response(error.stack, { status: 500 }),
    );
  },
};
