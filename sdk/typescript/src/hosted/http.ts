// HTTP requests to an instance, as Fetch's Request and Response.

import type { Scope } from "./context.js";
import { checkSize, decodeBytes, json, toBuffer } from "./encoding.js";
import { fetchOf } from "./fetch-hook.js";
import type { Frame, HeaderList } from "./frames.js";
import type { Instance } from "./instance.js";
import type { Reply } from "./reply.js";

export const STATUSES_WITHOUT_BODY = [204, 205, 304];
const PART_BYTES_MAX = 256 * 1024;
const HEADERS_BYTES_MAX = 64 * 1024;

/** Fetch holds a header as bytes, one to a character, and throws at anything wider. */
export const toHeaders = (list: HeaderList): HeaderList =>
  list.map(([name, value]) => [name, /[\u0100-\uffff]/.test(value) ? Buffer.from(value).toString("latin1") : value]);

/** The request that the agent gets, or the response given in its place. */
export async function guard(
  instance: Instance,
  hook: "onBeforeConnect" | "onBeforeRequest",
  request: Request,
): Promise<Request | Response> {
  const result = await instance.services.options[hook]?.(request, {
    className: instance.hosted.className,
    name: instance.name,
  });
  return result instanceof Response || result instanceof Request ? result : request;
}

/** The socket is open already, and only a code from 4000 keeps a client from coming back. */
export const refusalCode = (status: number): number => (status >= 400 && status < 500 ? 4000 + status : 1011);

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

export async function handleRequest(event: Frame<"request">, reply: Reply, scope: Scope): Promise<void> {
  const { instance } = scope;
  try {
    scope.caller = event.caller ?? undefined;
    scope.request = requestOf(event, reply);
    // Only the owner's own code sends a level, and the guard is for strangers.
    const guarded = event.level ? scope.request : await guard(instance, "onBeforeRequest", scope.request);
    const response = guarded instanceof Response ? guarded : await fetchOf(instance.agent)((scope.request = guarded));
    if (!(response instanceof Response) || response.type === "error")
      throw new TypeError("onRequest must return a Response");
    await respond(response, reply);
  } catch (error) {
    if (reply.isOpen) await instance.report(error);
    throw error;
  }
}

export function headOf({ status, headers: given, type, encodeBody }: Response & { encodeBody?: string }): {
  status: number;
  headers: HeaderList;
} {
  // `fetch` has decoded the body of a response that is passed on, but has left these as they were. Workers would encode it again.
  const stale =
    (type !== "default" || encodeBody === "automatic") && given.has("content-encoding")
      ? ["content-encoding", "content-length"]
      : [];
  const headers = [...given].filter(([name]) => !stale.includes(name));
  checkSize("The response's head", json(headers), HEADERS_BYTES_MAX);
  return { status, headers };
}

export async function respond(response: Response, reply: Reply): Promise<void> {
  // Held back for one tick of the event loop, so that a response that is complete goes out as a single frame.
  let held: { status: number; b64?: string } | undefined = headOf(response);
  if (!response.body) return reply.done(held);
  const release = () => {
    if (held) reply.part(held);
    held = undefined;
  };
  const reader = (response.body as ReadableStream<Uint8Array>).getReader();
  const cancel = () => void reader.cancel().catch(() => undefined);
  reply.signal.addEventListener("abort", cancel);
  const tick = setImmediate(release);
  try {
    while (reply.isOpen) {
      const { done, value } = await reader.read();
      if (done) break;
      const bytes = toBuffer(value);
      for (let at = 0; at < bytes.length && reply.isOpen; at += PART_BYTES_MAX) {
        const part = bytes.subarray(at, at + PART_BYTES_MAX);
        if (held?.b64 !== undefined) release();
        if (held) held.b64 = part.toString("base64");
        else reply.part({ b64: part.toString("base64") });
        await reply.pace(part.length);
      }
    }
    reply.done(held);
  } finally {
    clearImmediate(tick);
    cancel();
  }
}
