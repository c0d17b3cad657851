// The HTTP server of the process that runs a Cloudflare project. It serves the project's routes, WebSockets and static
// files on a separate port, so that the project does not share an origin with the Muster server.

import { once } from "node:events";
import { createServer, type IncomingMessage, ServerResponse } from "node:http";
import type { AddressInfo, Socket } from "node:net";
import { Readable } from "node:stream";
import { pipeline } from "node:stream/promises";
import { setTimeout as sleep } from "node:timers/promises";
import { WebSocketServer } from "ws";
import { headOf } from "../http.js";
import { IdentityTransformStream } from "../objects/globals.js";
import { headersOf, socketOf } from "../objects/messages.js";
import { connectPort } from "../objects/network-socket.js";
import { unfinishedWork, waitUntil } from "../objects/scope.js";
import { ABNORMAL, portOf } from "../objects/socket.js";
import { RESTART } from "../tunnels.js";

const DRAIN_MS = 30_000;
const BODY_BYTES_MAX = 100 * 1024 * 1024;
/**
 * These headers apply to only one connection. They are removed, because the program may forward a request or response
 * over a different connection.
 */
const HOP_HEADERS = ["connection", "keep-alive", "transfer-encoding", "expect"];
/**
 * Matches Muster's cookies, which are hidden from the project. Browsers send cookies to every port of a machine, so the
 * project could otherwise read the login cookie of Muster's console.
 */
const MUSTER_COOKIE = /^\s*(__host-|__secure-)?muster_/i;

export type Fetch = (request: Request) => Promise<Response>;

export interface Address {
  host: string;
  port: number;
}

export function parseAddress(text: string): Address {
  const [, host, port] = /^(?:\[?(.*?)\]?:)?(\d+)$/.exec(text.trim()) ?? [];
  if (port === undefined || Number(port) > 65_535) throw new Error(`--listen takes PORT or HOST:PORT, not ${text}`);
  return { host: host || "127.0.0.1", port: Number(port) };
}

/**
 * Returns the request's body as a stream that reads nothing until the program asks. If the program never asks, Node
 * discards the body.
 */
function bodyOf(incoming: IncomingMessage): ReadableStream {
  const chunks = incoming.iterator({ destroyOnReturn: false }) as AsyncIterator<Buffer, undefined>;
  let bytes = 0;
  const pull = async (controller: ReadableStreamDefaultController) => {
    const { value } = await chunks.next();
    if (!value) return controller.close();
    bytes += value.length;
    if (bytes > BODY_BYTES_MAX) throw new RangeError(`A request body can have at most ${BODY_BYTES_MAX} bytes`);
    controller.enqueue(new Uint8Array(value));
  };

  return new ReadableStream({ pull }, { highWaterMark: 0 });
}

const asksForWebSocket = ({ headers }: IncomingMessage): boolean => headers.upgrade?.toLowerCase() === "websocket";

function requestOf(incoming: IncomingMessage, signal: AbortSignal | null): Request {
  const { method = "GET", url = "/" } = incoming;
  const headers = headersOf(incoming);
  const hasBody =
    !["GET", "HEAD"].includes(method) && (headers.has("transfer-encoding") || headers.has("content-length"));

  const cookies = headers
    .get("cookie")
    ?.split(";")
    .filter((cookie) => !MUSTER_COOKIE.test(cookie));
  for (const name of [...HOP_HEADERS, "cookie"]) headers.delete(name);
  if (!asksForWebSocket(incoming)) headers.delete("upgrade");
  if (cookies?.length) headers.set("cookie", cookies.join(";"));
  headers.set("cf-connecting-ip", incoming.socket.remoteAddress ?? "");

  const { origin } = new URL(
    `${headers.get("x-forwarded-proto") === "https" ? "https" : "http"}://${headers.get("host") ?? "localhost"}`,
  );

  return new Request(url.startsWith("/") ? origin + url : url, {
    method,
    headers,
    body: hasBody ? bodyOf(incoming) : null,
    duplex: "half",
    redirect: "manual",
    signal,
  });
}

function headerList(response: Response): [string, string][] {
  const isDropped = ([name, value]: [string, string]) =>
    [...HOP_HEADERS, "content-length", "upgrade"].includes(name) ||
    (name === "set-cookie" && MUSTER_COOKIE.test(value));
  return headOf(response).headers.filter((header) => !isDropped(header));
}

async function write(response: Response, outgoing: ServerResponse): Promise<void> {
  try {
    // A partly read request body would block further requests on the connection.
    if (outgoing.req.readableDidRead && !outgoing.req.complete) outgoing.shouldKeepAlive = false;
    outgoing.writeHead(response.status, headerList(response).flat());
    if (!response.body || outgoing.req.method === "HEAD") {
      outgoing.end();
      return await response.body?.cancel();
    }
    outgoing.flushHeaders();
    await pipeline(Readable.fromWeb(response.body.pipeThrough(new IdentityTransformStream())), outgoing);
  } catch (error) {
    outgoing.destroy();
    if ((error as NodeJS.ErrnoException).code !== "ERR_STREAM_PREMATURE_CLOSE") console.error(error);
  }
}

export class Server {
  readonly #fetch: Fetch;
  readonly #http = createServer({
    keepAliveTimeout: 75_000,
    // A request for any other upgrade, such as to HTTP/2, is handled as an ordinary one.
    shouldUpgradeCallback: asksForWebSocket,
  });
  readonly #sockets: WebSocketServer;
  /** Protects each `Request` from garbage collection. Otherwise the request's abort signal could stop working. */
  readonly #requests = new WeakMap<IncomingMessage, Request>();
  readonly #upgrades = new WeakMap<IncomingMessage, Response>();

  constructor(fetch: Fetch, messageBytesMax: number) {
    this.#fetch = fetch;
    this.#sockets = new WebSocketServer({
      noServer: true,
      maxPayload: messageBytesMax,
      handleProtocols: (_offered, incoming) =>
        this.#upgrades.get(incoming)?.headers.get("sec-websocket-protocol") ?? false,
    });

    this.#sockets.on("headers", (lines, incoming) => {
      for (const [name, value] of headerList(this.#upgrades.get(incoming)!)) {
        if (!name.startsWith("sec-websocket-")) lines.push(`${name}: ${value}`);
      }
    });

    this.#http.on("request", (incoming, outgoing) => waitUntil(this.#serve(incoming, outgoing)));
    this.#http.on("upgrade", (incoming, tcp, head) => waitUntil(this.#upgrade(incoming, tcp as Socket, head)));
  }

  /** Starts listening, and returns the server's URL. */
  async listen(address: Address): Promise<string> {
    await once(this.#http.listen(address), "listening");
    const { port } = this.#http.address() as AddressInfo;
    return `http://${address.host.includes(":") ? `[${address.host}]` : address.host}:${port}`;
  }

  /** Frees the port immediately, asks WebSocket clients to reconnect, and waits for running requests. */
  async close(): Promise<void> {
    this.#http.close();
    for (const socket of this.#sockets.clients) socket.close(RESTART, "The host is restarting");

    const deadline = performance.now() + DRAIN_MS;
    while (unfinishedWork.size > 0 && performance.now() < deadline) await sleep(50);
    this.#http.closeAllConnections();
  }

  async #serve(incoming: IncomingMessage, outgoing: ServerResponse): Promise<void> {
    const controller = new AbortController();
    outgoing.on("close", () => outgoing.writableFinished || controller.abort());
    await write(await this.#respond(incoming, controller.signal), outgoing);
  }

  async #respond(incoming: IncomingMessage, signal: AbortSignal | null = null): Promise<Response> {
    let request: Request;
    try {
      request = requestOf(incoming, signal);
    } catch {
      return new Response("Bad Request", { status: 400 });
    }
    this.#requests.set(incoming, request);
    return this.#fetch(request);
  }

  async #upgrade(incoming: IncomingMessage, tcp: Socket, head: Buffer): Promise<void> {
    tcp.on("error", () => tcp.destroy());
    const closed = new Promise((resolve) => tcp.once("close", resolve));
    const response = await this.#respond(incoming);
    const socket = socketOf(response);
    if (!socket) {
      const outgoing = Object.assign(new ServerResponse(incoming), { shouldKeepAlive: false });
      outgoing.assignSocket(tcp);
      outgoing.on("finish", () => tcp.destroySoon());
      return write(response, outgoing);
    }

    const port = portOf(socket);
    // If the client has left or its handshake is malformed, the socket is never connected. Close the program's end in
    // that case.
    void closed.then(() => port.hasReceiver || port.close(ABNORMAL, ""));
    this.#upgrades.set(incoming, response);
    this.#sockets.handleUpgrade(incoming, tcp, head, (accepted) => connectPort(port, accepted));
  }
}
