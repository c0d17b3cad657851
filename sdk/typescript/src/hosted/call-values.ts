// Encodes the arguments and results of calls between hosted agents. Values are sent as JSON, which every library can
// read. If JSON would change a value, such as a `Map`, the value is also sent as a structured clone.

import { deserialize, isClassInstance, isPlain, type Reducers, type Revivers, serialize } from "./clone.js";

// The key that marks an object as a wrapper around a structured clone.
export const CLONE_KEY = "$clone";

type HttpMessage = Request | Response;

const isHttpMessage = (value: unknown): value is HttpMessage => value instanceof Request || value instanceof Response;
const hasOwnJson = (value: unknown): value is { toJSON: () => unknown } =>
  (isPlain(value) || isClassInstance(value)) && typeof value.toJSON === "function";

/** Whether the value survives a round trip through JSON unchanged. */
export function isJson(value: unknown, seen = new Set<unknown>()): boolean {
  if (typeof value === "number") return Number.isFinite(value) && !Object.is(value, -0);
  if (value === null || typeof value === "string" || typeof value === "boolean") return true;
  if (seen.has(value)) return false;
  seen.add(value);
  if (Array.isArray(value)) {
    return Object.keys(value).length === value.length && value.every((item) => isJson(item, seen));
  }
  return isPlain(value) && !(CLONE_KEY in value) && Object.values(value).every((item) => isJson(item, seen));
}

function reducers(bodyOf: (message: HttpMessage) => ArrayBuffer | undefined): Reducers {
  return {
    Headers: (value) => value instanceof Headers && [...value],
    Request: (value) =>
      value instanceof Request && [value.url, { method: value.method, headers: value.headers, body: bodyOf(value) }],
    Response: (value) =>
      value instanceof Response && [
        bodyOf(value),
        { status: value.status, statusText: value.statusText, headers: value.headers },
      ],
    Own: (value) => (hasOwnJson(value) ? [value.toJSON()] : isClassInstance(value) && [{ ...value }]),
  };
}

const REVIVERS: Revivers = {
  Headers: (list: [string, string][]) => new Headers(list),
  Request: (parts: [string, RequestInit]) => new Request(...parts),
  Response: (parts: [ArrayBuffer, ResponseInit]) => new Response(...parts),
  Own: ([value]: [unknown]) => value,
};

/**
 * Returns the value as a serialized structured clone, or an empty string if JSON is sufficient.
 *
 * The function returns a promise only if it must first read an HTTP body inside the value. In all other cases it
 * returns the string directly, so that calls between agents are sent in the order in which they were made.
 */
export function cloneOf(value: unknown): string | Promise<string> {
  if (value === undefined || isJson(value)) return "";
  const messages: HttpMessage[] = [];

  const collectBody = (message: HttpMessage): undefined => {
    if (message.body) messages.push(message);
  };
  const text = serialize(value, reducers(collectBody));
  if (messages.length === 0) return text;

  const pendingBodies = Promise.all(messages.map((message) => message.arrayBuffer()));
  return pendingBodies.then((bodies) =>
    serialize(
      value,
      reducers((message) => bodies[messages.indexOf(message)]),
    ),
  );
}

export const fromClone = (clone: string): unknown => deserialize(clone, REVIVERS);

/**
 * Converts arguments to JSON, for a receiver whose library cannot read structured clones. A value that would become
 * `{}`, such as a `Map`, is replaced with `{ $clone: true }`. The receiver's type checks then fail, instead of
 * accepting an empty value.
 */
export function asJson(args: unknown[]): unknown {
  const isLostInJson = (value: unknown) =>
    [Map, Set, ArrayBuffer, Headers].some((Class) => value instanceof Class) ||
    ArrayBuffer.isView(value) ||
    isHttpMessage(value);
  try {
    return JSON.parse(
      JSON.stringify(args, (_, value: unknown) => (isLostInJson(value) ? { [CLONE_KEY]: true } : value)),
    );
  } catch {
    return args.map(() => ({ [CLONE_KEY]: true }));
  }
}

export async function wrapResult(value: unknown): Promise<unknown> {
  const clone = await cloneOf(value);
  return clone ? { [CLONE_KEY]: clone } : value;
}

export const unwrapResult = (value: unknown): unknown =>
  isPlain(value) && typeof value[CLONE_KEY] === "string" ? fromClone(value[CLONE_KEY]) : value;
