// The worker's WebSocket connection to the server, which speaks the Phoenix channel protocol. It reconnects
// automatically, and resends requests that got no reply.

import type { IncomingMessage } from "node:http";
import { setImmediate as nextTurn } from "node:timers/promises";
import WebSocket from "ws";
import { type Api, backOff, headersWith } from "../../client/http/api.js";
import { Unauthorized, Unavailable } from "../../client/errors.js";
import { readRejection } from "../../client/http/handshake-errors.js";
import { socketOptions } from "../../client/http/network.js";
import { socketError } from "../../client/http/socket-errors.js";
import type { Fields } from "../../client/values.js";
import { Notifier } from "../notifier.js";

const FIRST_CONNECTS_MAX = 6;
const PING_MS = 1_000;
/** The server closes a socket that is silent for this long, so that a blocked worker gets no more tasks. */
export const SILENCE_MS = 5_000;
/**
 * The worker pings the server every second, and reconnects after this many unanswered pings. The number must leave time
 * to reconnect: if one server of a cluster dies, its workers have 20 seconds to reach another server before their tasks
 * are given to other workers.
 */
const UNANSWERED_PINGS_MAX = 14;

interface Reply {
  status: string;
  response: Fields & { reason: string; message?: string };
}

export interface ChannelListener {
  onJoin(): Promise<void>;
  onReadinessChange(): void;
  onEvent(event: string, payload: object): void;
}

/** Resolves after the event loop has polled for input, whichever phase it is in now. */
const readSockets = (): Promise<void> => nextTurn().then(() => nextTurn());

export class Channel {
  readonly #api: Api;
  readonly #topic: string;
  readonly #joinPayload: string;
  readonly #listener: ChannelListener;
  readonly #pendingReplies = new Map<string, PromiseWithResolvers<Reply>>();
  readonly #changed = new Notifier();
  isReady = false;
  #socket: WebSocket | undefined;
  #lastRef = 0;
  #pingedAt = 0;
  #isClosed = false;

  constructor(api: Api, agent: string, capability: string, listener: ChannelListener) {
    this.#api = api;
    this.#topic = `agent:${agent}`;
    // A worker receives offers only as tasks, and never responds to `negotiation_started`.
    this.#joinPayload = JSON.stringify({ worker_capabilities: [capability], ignores_offers: true });
    this.#listener = listener;
  }

  /** Keeps reconnecting until `close` is called. Rejects if the server refuses the worker. */
  async run(): Promise<void> {
    let hasJoined = false;
    let wasKeyRejected = false;
    let lastWarning = "";

    for (let failures = 0; !this.#isClosed; failures += 1) {
      const error = await this.#api.key.current().then(
        (key) => this.#connect(key),
        (error: unknown) => new Unavailable(`the \`key\` function failed: ${String(error)}`, "unreachable"),
      );
      if (this.#isClosed) return;

      if (this.isReady) {
        console.warn("the connection to Muster was lost; reconnecting");
        failures = 0;
        hasJoined = true;
        wasKeyRejected = false;
        lastWarning = "";
      } else if (hasJoined && error instanceof Unavailable && error.message !== lastWarning) {
        lastWarning = error.message;
        console.warn(lastWarning);
      }

      this.#disconnect();

      // If a function supplies the key, the key may simply have expired. Try once more with a fresh key.
      const retriesWithFreshKey: boolean =
        error instanceof Unauthorized && this.#api.key.isRenewable && !wasKeyRejected;
      wasKeyRejected ||= retriesWithFreshKey;
      const isRetryable = error instanceof Unavailable || retriesWithFreshKey;
      const hasNeverConnected = !hasJoined && failures >= FIRST_CONNECTS_MAX;
      if (!isRetryable || hasNeverConnected) throw error;
      await backOff(failures);
    }
  }

  close(): void {
    this.#isClosed = true;
    this.#disconnect();
  }

  /** Drops the connection, after which the channel joins again. */
  reconnect(): void {
    this.#socket?.terminate();
  }

  ready(): Promise<void> {
    return this.#changed.until(() => this.isReady);
  }

  /** Sends a request until it gets a reply. Returns `undefined` after `disconnectsMax` lost connections. */
  async push(event: string, payload: string, disconnectsMax = Infinity): Promise<Fields | undefined> {
    let disconnects = 0;
    for (let failures = 0; ; failures += 1) {
      if (!this.isReady) await this.ready();
      if (disconnects >= disconnectsMax) return undefined;
      try {
        return await this.pushOnce(event, payload);
      } catch (error) {
        if (!(error instanceof Unavailable)) throw error;
        if (error.code === "unreachable") disconnects += 1;
        await backOff(failures, error);
      }
    }
  }

  async pushOnce(event: string, payload: string): Promise<Fields> {
    if (this.#mayBeClosed) await readSockets();
    if (this.#socket?.readyState !== WebSocket.OPEN) throw this.#api.unreachable("disconnected");

    this.#lastRef += 1;
    const ref = String(this.#lastRef);
    const reply = Promise.withResolvers<Reply>();
    this.#pendingReplies.set(ref, reply);
    this.#socket.send(`${JSON.stringify(["1", ref, this.#topic, event]).slice(0, -1)},${payload}]`);

    const { status, response } = await reply.promise.finally(() => this.#pendingReplies.delete(ref));
    if (status === "ok") return response;
    throw socketError(response);
  }

  /**
   * Whether the event loop was blocked for so long that the server may have closed the socket. In that case, read from
   * the socket before writing to it. Writing to a closed socket resets the connection, which discards any unread task
   * assignments.
   */
  get #mayBeClosed(): boolean {
    return performance.now() - this.#pingedAt > SILENCE_MS - PING_MS;
  }

  /** Serves one connection, and returns the reason why it ended. */
  async #connect(key: string): Promise<Error> {
    const api = this.#api;
    if (this.#isClosed) return api.unreachable("disconnected");

    const { promise, resolve: end } = Promise.withResolvers<Error>();
    const url = `${api.url.replace("http", "ws")}/socket/agent/websocket?vsn=2.0.0`;
    const socket = new WebSocket(url, {
      ...socketOptions(url),
      headers: headersWith(key),
      handshakeTimeout: 5_000,
      perMessageDeflate: false,
    });

    this.#socket = socket;

    let unansweredPings = 0;
    this.#pingedAt = performance.now();
    const ping = async (): Promise<void> => {
      if (this.#mayBeClosed) await readSockets();
      this.#pingedAt = performance.now();
      unansweredPings += 1;
      if (unansweredPings > UNANSWERED_PINGS_MAX) socket.terminate();
      else if (socket.readyState === WebSocket.OPEN) socket.ping();
    };

    const pingTimer = setInterval(() => void ping(), PING_MS);

    socket.on("pong", () => (unansweredPings = 0));
    socket.on("open", () => void this.#join().catch(end));
    socket.on("message", (frame: Buffer) => this.#receive(frame.toString()));
    socket.on("error", ({ message, code }: NodeJS.ErrnoException) => end(api.unreachable(message || String(code))));
    socket.on("close", () => end(api.unreachable("disconnected")));

    socket.on("unexpected-response", (_, response) => void this.#rejectionError(response).then(end));

    return promise.finally(() => clearInterval(pingTimer));
  }

  async #rejectionError(response: IncomingMessage): Promise<Error> {
    const { statusCode } = response;
    const { description, versionError } = await readRejection(response);
    if (statusCode !== 401 && statusCode !== 403) {
      return versionError ?? this.#api.unreachable(`the WebSocket connection failed: HTTP ${statusCode}`);
    }

    return new Unauthorized(
      `Muster rejected this key (${description}): set MUSTER_KEY to a valid agent key with default scopes.`,
      "unauthorized",
    );
  }

  async #join(): Promise<void> {
    await this.pushOnce("phx_join", this.#joinPayload);
    await this.#listener.onJoin();
    this.isReady = this.#socket !== undefined;
    this.#listener.onReadinessChange();
    this.#changed.notify();
  }

  #receive(frame: string): void {
    const [, ref, , event, payload] = JSON.parse(frame) as [unknown, string, unknown, string, object];
    if (event === "phx_reply") this.#pendingReplies.get(ref)?.resolve(payload as Reply);
    else if (event === "phx_error" || event === "phx_close") this.#socket?.terminate();
    else this.#listener.onEvent(event, payload);
  }

  #disconnect(): void {
    this.isReady = false;
    this.#listener.onReadinessChange();
    this.#socket?.removeAllListeners("message").terminate();
    this.#socket = undefined;
    for (const reply of this.#pendingReplies.values()) reply.reject(this.#api.unreachable("disconnected"));
  }
}
