// Installs the globals that Cloudflare Workers have and Node lacks.

import { createHash, timingSafeEqual } from "node:crypto";
import { toBuffer } from "../encoding.js";
import { installMessages } from "./messages.js";
import { withGateClosed } from "./scope.js";
import { CloseEvent, ErrorEvent, WebSocket, WebSocketPair, WebSocketRequestResponsePair } from "./socket.js";
import { clearTimeout, setTimeout } from "./timeouts.js";

function wait(ms: number, { signal }: { signal?: AbortSignal } = {}): Promise<void> {
  return new Promise((resolve, reject) => {
    signal?.throwIfAborted();
    const timer = setTimeout(() => resolve(), ms);
    signal?.addEventListener("abort", () => {
      clearTimeout(timer);
      reject(signal.reason as Error);
    });
  });
}

export class IdentityTransformStream extends TransformStream<string | Uint8Array, Uint8Array> {
  constructor() {
    super({
      transform: (chunk, controller) =>
        controller.enqueue(
          typeof chunk === "string" ? new TextEncoder().encode(chunk) : new Uint8Array(toBuffer(chunk)),
        ),
    });
  }
}

/**
 * Cloudflare runs the `crypto.subtle` methods synchronously, so programs assume that a Durable Object receives no other
 * event during such a call. Node runs these methods in a thread. This function wraps them to hold back other events
 * until the call finishes.
 */
function installCrypto(): void {
  const { subtle } = crypto;
  for (const name of Object.keys(Object.getPrototypeOf(subtle) as object)) {
    const method = Reflect.get(subtle, name) as (...args: unknown[]) => Promise<unknown>;
    Reflect.set(subtle, name, (...args: unknown[]) => withGateClosed(method.apply(subtle, args)));
  }

  const nodeDigest = subtle.digest.bind(subtle);
  const digest: typeof nodeDigest = async (algorithm, data) => {
    const isMd5 = /^md5$/i.test(typeof algorithm === "string" ? algorithm : algorithm.name);
    return isMd5
      ? new Uint8Array(createHash("md5").update(toBuffer(data)).digest()).buffer
      : nodeDigest(algorithm, data);
  };

  Object.assign(subtle, { digest, timingSafeEqual });
}

export function installGlobals(): void {
  // Cloudflare always runs in UTC, and programs rely on that. For example, Cloudflare's Agents SDK evaluates cron
  // expressions in the local time zone.
  process.env.TZ = "UTC";
  installMessages();
  Object.assign(globalThis, {
    self: globalThis,
    scheduler: { wait },
    CloseEvent,
    ErrorEvent,
    IdentityTransformStream,
    WebSocket,
    WebSocketPair,
    WebSocketRequestResponsePair,
  });

  Object.defineProperty(globalThis, "navigator", {
    value: { userAgent: "Cloudflare-Workers", hardwareConcurrency: 1, language: "en" },
    configurable: true,
  });
  installCrypto();
}
