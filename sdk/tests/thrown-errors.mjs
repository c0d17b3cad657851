// Errors of the kinds that handlers catch. Run as a program, this file prints each error as a record would store it.

import { EventEmitter } from "node:events";
import { readFileSync } from "node:fs";
import { fileURLToPath } from "node:url";
import { APICallError } from "../typescript/node_modules/ai/dist/index.js";
import { z } from "../typescript/node_modules/zod/index.js";
import { serializeError } from "../typescript/dist/worker/replay/error-copies.js";

export { APICallError, z };
export const SECRET = "sk_live_0123456789";

export class PaymentError extends Error {
  get isRetryable() {
    return this.reason === "busy";
  }
}

export class CardDeclined extends PaymentError {
  #attempts = 3;

  constructor(reason) {
    super(`declined: ${reason}`);
    this.reason = reason;
  }

  get attempts() {
    return this.#attempts;
  }

  describe() {
    return `the bank said ${this.reason}`;
  }
}

function caught(work) {
  try {
    work();
  } catch (error) {
    return error;
  }
}

function httpError() {
  const headers = { Authorization: `Bearer ${SECRET}`, "X-Shop-Key": SECRET };
  const config = { method: "post", url: `https://ann:${SECRET}@pay.test/?key=${SECRET}`, headers, data: SECRET };
  const request = Object.assign(new EventEmitter(), { method: "POST", _header: `X-Shop-Key: ${SECRET}` });
  const responseHeaders = new Headers({ "retry-after": "3", "set-cookie": SECRET });
  const response = { data: { code: "declined", rows: Array(5000).fill("x".repeat(99)) }, headers: responseHeaders };
  Object.assign(response, { config, request, status: 402 });
  response.itself = response;
  return Object.assign(new Error("HTTP 402"), { config, request, response, headers, apiKey: SECRET });
}

export const THROWN = {
  subclass: () => new CardDeclined("no funds"),
  builtIn: () => new TypeError("fetch failed", { cause: { code: "declined", at: new Date(5), amount: 7n } }),
  abort: () => new DOMException("too slow", "TimeoutError"),
  group: () => new AggregateError([new RangeError("first"), new CardDeclined("stolen")], "all failed"),
  zod: () => z.object({ total: z.number() }).safeParse({ total: "many" }).error,
  aiSdk: () => new APICallError({ message: "busy", url: "https://model.test", statusCode: 429 }),
  system: () => caught(() => readFileSync("/no/such/file")),
  coded: () => caught(() => Buffer.alloc("many")),
  fetched: () => Object.assign(new Error("failed"), { response: new Response("", { status: 404 }) }),
  http: httpError,
  text: () => "declined",
  data: () => ({ status: 402, items: [1, null] }),
  nothing: () => undefined,
  hostile: () =>
    Object.defineProperty(Object.assign(new Error("odd"), { parsed: JSON.parse('{"__proto__":{"a":1}}') }), "broken", {
      get() {
        throw new Error("this getter is broken");
      },
    }),
};

if (process.argv[1] === fileURLToPath(import.meta.url)) {
  const stored = Object.entries(THROWN).map(([name, create]) => [name, serializeError(create())]);
  console.log(JSON.stringify(Object.fromEntries(stored)));
}
