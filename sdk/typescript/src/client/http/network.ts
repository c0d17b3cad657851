// HTTP and WebSocket connections with proxy support. The import `#network` resolves to this file in Node and Bun. The
// built-in `fetch` of those runtimes is unsuitable, because it either ignores the proxy environment variables or
// applies them even to loopback addresses.

import http from "node:http";
import https from "node:https";
import { isIP } from "node:net";
import { type Duplex, Readable } from "node:stream";
import tls from "node:tls";
import { readRejection } from "./handshake-errors.js";
import { findProxy, hostOf, isTls, namesAnyProxy, portOf, type Proxy } from "./proxy.js";
import type { HttpRoute, HttpRequest, SocketOpener } from "./runtime-interfaces.js";
import { VERSION_HEADER } from "./version.js";

export { disk } from "../files/disk.js";

/** Whether a client asks for the server's version before its first request. */
export const asksForVersion: boolean = true;

const TUNNEL_WITHIN_MS = 5_000;
const UPLOAD_SILENCE_MAX_MS = 40_000;
const SLICE_BYTES = 256 * 1024;
/**
 * This client closes a connection that has been idle for four seconds. Otherwise it might reuse a connection just as
 * the server closes it.
 */
const KEEP_ALIVE = { keepAlive: true, timeout: 4_000 };

const moduleFor = (url: URL): typeof http | typeof https => (isTls(url) ? https : http);
/** TLS does not allow an IP address as the server name. */
const serverNameOf = (url: URL): string => (isIP(hostOf(url)) ? "" : hostOf(url));

/**
 * Returns the environment variables that may configure a proxy. In Deno, the result is empty, because Deno applies
 * those variables itself. Besides, Deno's incomplete `node:http` cannot run this file's proxy code.
 */
const variables = (): NodeJS.ProcessEnv => (process.versions.deno ? {} : process.env);

const proxyFor = (url: string): Proxy | undefined => findProxy(new URL(url), variables());

/**
 * Sends a request to the proxy. `servername` is set to the proxy's name. Otherwise Node would check the proxy's
 * certificate against the `Host` header, which names the target server.
 */
function toProxy(
  { origin, headers }: Proxy,
  options: http.RequestOptions & Pick<HttpRequest, "headers">,
): http.ClientRequest {
  const url = new URL(origin);
  const servername = serverNameOf(url);
  return moduleFor(url).request(url, { ...options, servername, headers: { ...options.headers, ...headers } });
}

function tunnel(proxy: Proxy, target: URL): Promise<Duplex> {
  const path = `${target.hostname}:${portOf(target)}`;
  const agent = new (moduleFor(new URL(proxy.origin)).Agent)();
  const request = toProxy(proxy, { method: "CONNECT", path, headers: { host: path }, agent });
  const timer = setTimeout(() => request.destroy(new Error("the proxy did not respond")), TUNNEL_WITHIN_MS);

  return new Promise<Duplex>((resolve, reject) => {
    request.on("error", reject).end();
    request.on("connect", ({ statusCode = 0 }, socket) => {
      if (statusCode >= 200 && statusCode < 300) {
        const servername = serverNameOf(target);
        return resolve(isTls(target) ? tls.connect({ socket, host: hostOf(target), servername }) : socket);
      }
      socket.destroy();
      reject(new Error(`the proxy answered HTTP ${statusCode}`));
    });
  }).finally(() => clearTimeout(timer));
}

function tunnelAgent(proxy: Proxy, target: URL, options: http.AgentOptions = {}): http.Agent {
  const createConnection = (_: unknown, done: (error: unknown, socket?: Duplex) => void): void =>
    void tunnel(proxy, target).then((socket) => done(null, socket), done);
  return Object.assign(new (moduleFor(target).Agent)(options), { createConnection });
}

/** Returns the options that make `ws` use the same proxy as HTTP requests. */
export function socketOptions(url: string): { agent?: http.Agent } {
  const proxy = proxyFor(url);
  return proxy ? { agent: tunnelAgent(proxy, new URL(url)) } : {};
}

export const sendsCredentialInUrl: boolean = false;

/** Imports `ws` lazily, because most clients never open a socket. */
export async function socketOpener(): Promise<SocketOpener> {
  const { default: WebSocket } = await import("ws");
  return (url, key) => {
    const headers = { ...VERSION_HEADER, authorization: `Bearer ${key}` };
    const socket = new WebSocket(url, { ...socketOptions(url), headers });
    // Bun has its own implementation of `ws`, which logs a warning about a listener for this event.
    if (process.versions.bun) return socket;

    return socket.on("unexpected-response", (_, response) => {
      void readRejection(response).then(({ description, versionError }) => {
        socket.emit("error", versionError ?? new Error(`HTTP ${description}`));
      });
    });
  };
}

function sendBlob(request: http.ClientRequest, blob: Blob): void {
  request.setHeader("content-length", blob.size);
  request.setTimeout(UPLOAD_SILENCE_MAX_MS, () => request.destroy(new Error("timed out")));
  const source = Readable.from(slicesOf(blob), { objectMode: false });
  request.on("close", () => source.destroy());
  // If the server responds early with an error, stop sending the rest.
  request.on("response", (response) => response.on("end", () => request.writableEnded || request.destroy()));
  source.on("error", (error) => request.destroy(error)).pipe(request);
}

/**
 * Reads a blob in slices. `blob.stream()` is avoided, because it can read a file faster than the data is sent,
 * and buffer the excess in memory.
 */
async function* slicesOf(blob: Blob): AsyncGenerator<Uint8Array> {
  for (let start = 0; start < blob.size; start += SLICE_BYTES) {
    yield new Uint8Array(await blob.slice(start, start + SLICE_BYTES).arrayBuffer());
  }
}

function responseTo(request: http.ClientRequest, body: HttpRequest["body"]): Promise<Response> {
  return new Promise<http.IncomingMessage>((resolve, reject) => {
    request.on("response", resolve).on("error", reject);
    if (body instanceof Blob) sendBlob(request, body);
    else request.end(body ?? undefined);
  }).then((incoming) => {
    const headers = { "content-type": incoming.headers["content-type"] ?? "" };
    return new Response(Readable.toWeb(incoming) as ReadableStream, { status: incoming.statusCode ?? 0, headers });
  });
}

export const routeTo = (address: string): HttpRoute | undefined =>
  namesAnyProxy(variables()) ? nodeHttpRoute(address) : undefined;

/** Uploads do not use Node's `fetch`, which keeps a copy of the whole body in case the request is redirected. */
export const uploadRouteTo = (address: string): HttpRoute | undefined =>
  process.versions.deno ? undefined : nodeHttpRoute(address);

function nodeHttpRoute(address: string): HttpRoute {
  const target = new URL(address);
  const proxy = proxyFor(address);

  // Many proxies allow tunnels only to port 443. So for plain HTTP, send the proxy an ordinary request instead of
  // opening a tunnel.
  if (proxy && !isTls(target)) {
    const agent = new (moduleFor(new URL(proxy.origin)).Agent)(KEEP_ALIVE);
    const fetch: HttpRoute["fetch"] = (url, { body, headers, ...options }) =>
      responseTo(
        toProxy(proxy, { ...options, agent, path: new URL(url).href, headers: { ...headers, host: target.host } }),
        body,
      );
    return { proxy: new URL(proxy.origin).host, fetch };
  }

  const agent = proxy ? tunnelAgent(proxy, target, KEEP_ALIVE) : new (moduleFor(target).Agent)(KEEP_ALIVE);
  return {
    proxy: proxy && new URL(proxy.origin).host,
    fetch: (url, { body, ...options }) => responseTo(moduleFor(target).request(url, { ...options, agent }), body),
  };
}
