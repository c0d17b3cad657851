// Apps of the realtime channels: their keys and tokens, and peers that speak the protocol over a bare WebSocket.

import { createSecretKey } from "node:crypto";
import { once } from "node:events";
import { after, afterEach, before } from "node:test";
import jwt from "jsonwebtoken";
import { WebSocket } from "ws";
import { PATIENCE_MS, Server, until } from "./server.mjs";

/** An app of a user, with a secret key (`secret`, `bearer`) and calls to `/v1`. */
export class App {
  static async make(server, { name = "App", limits, key = {}, owner } = {}) {
    const app = new App();
    app.server = server;
    app.owner = owner ?? (await server.user());
    app.id = (await server.ok("POST", "/api/v1/apps", { token: app.owner.token, body: { name, limits } })).id;
    app.key = await app.makeKey({ type: "secret", ...key });
    return app;
  }

  async makeKey(body) {
    const key = await this.server.ok("POST", `/api/v1/apps/${this.id}/keys`, { token: this.owner.token, body });
    return { ...key, bearer: `${key.id}:${key.secret}` };
  }

  revoke(key) {
    return this.server.ok("DELETE", `/api/v1/apps/${this.id}/keys/${key.id}`, { token: this.owner.token });
  }

  /** A request of the app's owner about it. */
  owned(method, path, body) {
    return this.server.ok(method, `/api/v1/apps/${this.id}${path}`, { token: this.owner.token, body });
  }

  /** Says what channels have whose names begin so. */
  namespace(prefix, body) {
    return this.owned("PUT", `/namespaces/${encodeURIComponent(prefix)}`, body);
  }

  /** A token as a backend signs it. */
  token(peer, claims = {}, key = this.key) {
    const exp = Math.floor(Date.now() / 1000) + 600;
    const payload = {
      sub: peer,
      exp,
      channels: ["**"],
      permissions: ["publish", "subscribe", "presence", "send"],
      ...claims,
    };
    for (const name of Object.keys(payload)) if (payload[name] === undefined) delete payload[name];
    // Given a string, jsonwebtoken first tries it as a private key, which takes more than a millisecond.
    const secret = createSecretKey(Buffer.from(key.secret));
    return jwt.sign(payload, secret, { algorithm: "HS256", keyid: key.id, noTimestamp: true });
  }

  /** A connected peer, which has been greeted. */
  async peer(name, claims, { at = this.server } = {}) {
    const peer = new Peer(`${at.ws}/v1?token=${encodeURIComponent(this.token(name, claims))}`);
    peer.welcome = await peer.next("welcome");
    return peer;
  }

  /** A request to `/v1`; gives { status, body }. */
  async call(method, path, body, { key = this.key, at = this.server, headers = {}, bearer = key.bearer } = {}) {
    const response = await fetch(`${at.url}/v1${path}`, {
      method,
      headers: { authorization: `Bearer ${bearer}`, "content-type": "application/json", ...headers },
      body: body === undefined ? undefined : typeof body === "string" ? body : JSON.stringify(body),
    });
    return { status: response.status, headers: response.headers, body: await response.json() };
  }
}

/** A connection over which frames are written and read as they are. */
export class Peer {
  #waiting = [];
  #requests = 0;

  constructor(url, options = {}) {
    this.frames = [];
    this.socket = new WebSocket(url, options);
    this.closed = new Promise((resolve) =>
      this.socket.on("close", (code, reason) => resolve({ code, reason: String(reason) })),
    );
    this.socket.on("error", () => {});
    this.socket.on("message", (data) => {
      this.frames.push(JSON.parse(String(data)));
      for (const look of this.#waiting.splice(0)) look();
    });
  }

  write(frame) {
    this.socket.send(typeof frame === "string" ? frame : JSON.stringify(frame));
  }

  /** The next frame that fits; those before it are dropped. */
  async next(wanted, ms = PATIENCE_MS) {
    const fits = typeof wanted === "function" ? wanted : ({ type }) => type === wanted;
    const end = Date.now() + ms;
    for (;;) {
      const at = this.frames.findIndex(fits);
      if (at >= 0) return this.frames.splice(0, at + 1).at(-1);
      const left = end - Date.now();
      if (left <= 0)
        throw new Error(`no such frame: ${wanted}; there were ${JSON.stringify(this.frames).slice(0, 2_000)}`);
      await new Promise((resolve) => {
        const timer = setTimeout(resolve, left);
        this.#waiting.push(() => (clearTimeout(timer), resolve()));
      });
    }
  }

  /** Sends a request and waits for its answer: an `ack` or an `error`. Other frames stay. */
  async ask(frame) {
    const requestId = `r${(this.#requests += 1)}`;
    this.write({ ...frame, requestId });
    const is = (answer) => answer.requestId === requestId;
    await until(`an answer to ${JSON.stringify(frame)}`, () => this.frames.some(is) || this.socket.readyState > 1);
    const at = this.frames.findIndex(is);
    return at < 0 ? { type: "closed" } : this.frames.splice(at, 1)[0];
  }

  /** Waits until `frames` has all that the node had written to this connection. */
  async drained() {
    const pong = () => this.frames.findIndex(({ type }) => type === "pong");
    this.write({ type: "ping" });
    await until("a pong", () => pong() >= 0);
    this.frames.splice(pong(), 1);
  }

  /** Subscribes; gives the frame that says who is there. */
  async join(channel, more = {}) {
    const answer = await this.ask({ type: "subscribe", channel, ...more });
    if (answer.type !== "ack") throw new Error(JSON.stringify(answer));
    return this.next((frame) => frame.type === "presence" && frame.channel === channel);
  }

  async close() {
    if (this.socket.readyState === WebSocket.CONNECTING) await once(this.socket, "open").catch(() => {});
    this.socket.close();
    return this.closed;
  }
}

/** The ids in a list of a `presence` frame. */
export const ids = (peers) => peers.map(({ peerId }) => peerId).sort();

/** A world with a `server` and an `app` on it, for the tests of the `describe` around it. What is in `open` is closed after each. */
export function onApp() {
  const world = { open: [] };
  before(async () => {
    world.server = await Server.start();
    world.app = await App.make(world.server);
  });
  afterEach(async () => {
    for (const peer of world.open.splice(0)) await peer.close();
  });
  after(() => world.server.end());
  world.peer = async (name, claims) => {
    const connected = await world.app.peer(name, claims);
    world.open.push(connected);
    return connected;
  };
  return world;
}
