// Converts HTTP requests to a hosted agent into Fetch `Request` objects, and streams its `Response` back to Muster.
//
// Muster forwards each request to this process as a JSON message (a frame). The response goes back through a `Reply`,
// as any number of `part` frames followed by one `done` frame.

import type { EventContext } from "./context.js";
import { checkSize, decodeBytes, json, toBuffer } from "./encoding.js";
import type { Frame, HeaderList } from "./frames.js";
import type { Reply } from "./reply.js";
import { fetchFromAgent, serveClient } from "./routing.js";

export const STATUSES_WITHOUT_BODY = [204, 205, 304];
const PART_BYTES_MAX = 256 * 1024;
const HEADERS_BYTES_MAX = 64 * 1024;

/**
 * Prepares headers for the Fetch API, which throws for characters above U+00FF. A value with such characters is
 * converted to UTF-8 bytes. Each byte then becomes one character of the header.
 */
export const toHeaders = (list: HeaderList): HeaderList =>
  list.map(([name, value]) => [name, /[\u0100-\uffff]/.test(value) ? Buffer.from(value).toString("latin1") : value]);

/**
 * Converts the HTTP status of a rejected handshake to a WebSocket close code. Muster has already opened the client's
 * socket, so it is too late to send an HTTP status. A 4xx status becomes 4000 plus the status, such as 4403. That code
 * tells the client not to reconnect.
 */
export const rejectionCloseCode = (status: number): number => (status >= 400 && status < 500 ? 4000 + status : 1011);

export function requestOf(event: Frame<"request">, { signal }: Reply): Request {
  const body = event.method === "GET" || event.method === "HEAD" ? null : decodeBytes(event);
  return new Request(event.url, {
    method: event.method,
    headers: toHeaders(event.headers),
    body,
    signal,
    redirect: "manual",
  });
}

export async function handleRequest(event: Frame<"request">, reply: Reply, scope: EventContext): Promise<void> {
  const { instance } = scope;
  try {
    scope.caller = event.caller ?? undefined;
    scope.request = requestOf(event, reply);

    // `level` is the depth of nested calls between agents. It is set only if the request comes from another agent of
    // the same owner. Such a request skips the access checks.
    const response = event.level
      ? await fetchFromAgent(scope, scope.request)
      : await serveClient(scope, "onBeforeRequest", scope.request);
    if (!(response instanceof Response) || response.type === "error") {
      throw new TypeError("onRequest must return a Response");
    }
    await respond(response, reply);
  } catch (error) {
    if (reply.isOpen) await instance.report(error);
    throw error;
  }
}

export function headOf({ status, headers: allHeaders, type, encodeBody }: Response & { encodeBody?: string }): {
  status: number;
  headers: HeaderList;
} {
  // `fetch` decompresses a response's body, but keeps the headers that describe the compressed body. On Cloudflare that
  // is harmless, because Cloudflare compresses the body again. Muster sends the body uncompressed, so those headers
  // must be removed.
  const staleHeaders =
    (type !== "default" || encodeBody === "automatic") && allHeaders.has("content-encoding")
      ? ["content-encoding", "content-length"]
      : [];
  const headers = [...allHeaders].filter(([name]) => !staleHeaders.includes(name));
  checkSize("The response's head", json(headers), HEADERS_BYTES_MAX);
  return { status, headers };
}

export async function respond(response: Response, reply: Reply): Promise<void> {
  // The status and headers are buffered for one tick of the event loop, so that a short response fits in a single
  // frame.
  let buffered: { status: number; b64?: string } | undefined = headOf(response);
  if (!response.body) return reply.done(buffered);

  const sendBuffered = () => {
    if (buffered) reply.part(buffered);
    buffered = undefined;
  };

  const reader = (response.body as ReadableStream<Uint8Array>).getReader();
  const cancel = () => void reader.cancel().catch(() => undefined);
  reply.signal.addEventListener("abort", cancel);
  const tick = setImmediate(sendBuffered);

  try {
    while (reply.isOpen) {
      const { done, value } = await reader.read();
      if (done) break;
      const bytes = toBuffer(value);

      for (let offset = 0; offset < bytes.length && reply.isOpen; offset += PART_BYTES_MAX) {
        const part = bytes.subarray(offset, offset + PART_BYTES_MAX);
        if (buffered?.b64 !== undefined) sendBuffered();
        if (buffered) buffered.b64 = part.toString("base64");
        else reply.part({ b64: part.toString("base64") });
        await reply.pace(part.length);
      }
    }

    reply.done(buffered);
  } finally {
    clearImmediate(tick);
    cancel();
  }
}
