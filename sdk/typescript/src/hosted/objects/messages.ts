// Extends Node's `Request`, `Response` and `fetch` to behave as they do in Cloudflare Workers.
//
// In a Durable Object, `fetch` also waits twice. Before sending the request, it waits until the object's earlier
// storage writes are durable. Before returning the response, it waits until the object is free to handle another event.

import type { IncomingMessage } from "node:http";
import { Readable } from "node:stream";
import { STATUSES_WITHOUT_BODY } from "../http.js";
import { dial } from "./network-socket.js";
import { currentScope, throughInputGate } from "./scope.js";
import { portOf, type WebSocket, WebSocketPair } from "./socket.js";

const { Request: NodeRequest, Response: NodeResponse, fetch: nodeFetch } = globalThis;

type Body = ConstructorParameters<typeof Response>[0];

export const isUpgrade = (request: Request): boolean => request.headers.get("upgrade")?.toLowerCase() === "websocket";

export const socketOf = (response: Response): WebSocket | undefined =>
  (response as Partial<UpgradeResponse>).webSocket ?? undefined;

/** A response that may carry a WebSocket. */
export class UpgradeResponse extends NodeResponse {
  declare readonly webSocket: WebSocket | null;

  constructor(body?: Body, init?: ResponseInit & { webSocket?: WebSocket | null; encodeBody?: string }) {
    if (init?.webSocket && init.status !== 101) {
      throw new RangeError("Responses with a WebSocket must have status code 101.");
    }

    super(
      body === "" && STATUSES_WITHOUT_BODY.includes(init?.status ?? 200) ? null : body,
      init?.webSocket ? { headers: init.headers ?? [] } : init,
    );
    Object.defineProperty(this, "encodeBody", { value: init?.encodeBody ?? "automatic" });
    if (init?.webSocket) {
      Object.defineProperties(this, {
        webSocket: { value: init.webSocket },
        status: { value: 101 },
        ok: { value: false },
      });
    }
  }
}

/** A request that accepts a stream as its body without the `duplex` option. */
class StreamRequest extends NodeRequest {
  constructor(input: Request | string | URL, init?: RequestInit) {
    super(input, init?.body && !(init instanceof NodeRequest) ? { duplex: "half", ...init } : init);
  }
}

export function headersOf({ rawHeaders }: IncomingMessage): Headers {
  const headers = new Headers();
  for (let index = 0; index < rawHeaders.length; index += 2) headers.append(rawHeaders[index]!, rawHeaders[index + 1]!);
  return headers;
}

function upgrade({ url, headers }: Request): Promise<Response> {
  const { 0: webSocket, 1: peerSocket } = new WebSocketPair();
  const forwardedHeaders = [...headers].filter(([name]) => !/^(host|connection|upgrade|sec-websocket-.*)$/.test(name));
  const socket = dial(
    portOf(peerSocket),
    url,
    headers.get("sec-websocket-protocol")?.split(/\s*,\s*/),
    Object.fromEntries(forwardedHeaders),
  );

  return new Promise((resolve, reject) => {
    socket.on("error", reject);
    socket.on("upgrade", (response) =>
      resolve(new UpgradeResponse(null, { status: 101, headers: headersOf(response), webSocket })),
    );

    socket.on("unexpected-response", (_request, response) => {
      const status = response.statusCode!;
      response.on("close", () => socket.terminate());
      resolve(
        new Response(STATUSES_WITHOUT_BODY.includes(status) ? null : (Readable.toWeb(response) as Body), {
          status,
          headers: headersOf(response),
        }),
      );
    });
  });
}

interface BodyObserver {
  read?: <T>(reading: Promise<T>) => Promise<T>;
  end?: (isCancelled: boolean) => void;
}

/** Returns a copy of the response that calls the observer when its body is read and when it ends. */
export function observeBody(response: Response, { read = (reading) => reading, end }: BodyObserver): Response {
  const reader = (response.body as ReadableStream<Uint8Array> | null)?.getReader();
  if (!reader) {
    end?.(false);
    return response;
  }

  const pull = async (controller: ReadableStreamDefaultController) => {
    const { done, value } = await read(reader.read());
    if (!done) return controller.enqueue(value);
    controller.close();
    end?.(false);
  };

  const cancel = (reason: unknown) => {
    end?.(true);
    return reader.cancel(reason);
  };
  const copy = new UpgradeResponse(new ReadableStream({ pull, cancel }, { highWaterMark: 0 }), {
    headers: response.headers,
    encodeBody: Reflect.get(response, "encodeBody") as string,
  });
  return withFieldsOf(response, copy);
}

/**
 * Copies the fields that the `Response` constructor cannot set. The constructor takes no URL, and rejects some statuses
 * that a server may send.
 */
function withFieldsOf(original: Response, copy: Response): Response {
  for (const name of ["status", "statusText", "ok", "url", "redirected"] as const) {
    Object.defineProperty(copy, name, { value: original[name] });
  }
  return Object.defineProperty(copy, "clone", {
    value: () => withFieldsOf(original, NodeResponse.prototype.clone.call(copy)),
  });
}

async function fetchThroughGates(input: Request | string | URL, init?: RequestInit): Promise<Response> {
  const { run, actor } = currentScope();
  const request = new StreamRequest(input, init);
  const send = () => {
    actor?.signal.throwIfAborted();
    // Pass the abort signal to `fetch` directly. If only the `Request` held the signal, aborting would stop working
    // once the `Request` is garbage-collected.
    return isUpgrade(request) ? upgrade(request) : nodeFetch(request, init?.signal ? { signal: init.signal } : {});
  };
  const response = await throughInputGate(Promise.resolve(run?.sync()).then(send));
  return actor ? observeBody(response, { read: throughInputGate }) : response;
}

/** Replaces the global `Request` and `Response`, so that code can pass on a streamed body or an accepted WebSocket. */
export function installMessageClasses(): void {
  for (const [Subclass, Base] of [
    [StreamRequest, NodeRequest],
    [UpgradeResponse, NodeResponse],
  ] as const) {
    // Make `instanceof` also accept objects of Node's original class, because Node's own functions still return those.
    function hasInstance(this: unknown, value: unknown): boolean {
      return Function.prototype[Symbol.hasInstance].call(this === Subclass ? Base : this, value);
    }

    Object.defineProperties(Subclass, { [Symbol.hasInstance]: { value: hasInstance }, name: { value: Base.name } });
  }

  Object.defineProperty(NodeResponse.prototype, "webSocket", { value: null });
  Object.assign(globalThis, { Request: StreamRequest, Response: UpgradeResponse });
}

export function installMessages(): void {
  installMessageClasses();
  for (const Base of [NodeRequest, NodeResponse]) {
    for (const name of ["arrayBuffer", "blob", "formData", "json", "text"]) {
      const read = Reflect.get(Base.prototype, name) as () => Promise<unknown>;
      Reflect.set(Base.prototype, name, function (this: unknown) {
        return throughInputGate(read.call(this));
      });
    }
  }

  Object.assign(globalThis, { fetch: fetchThroughGates });
}
