// The globals that Workers have and Node lacks.

import { timingSafeEqual } from "node:crypto";
import "urlpattern-polyfill";
import { Deferred } from "../deferred.js";
import { installMessages } from "./messages.js";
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

class IdentityTransformStream extends TransformStream<string | Uint8Array, Uint8Array> {
  constructor() {
    super({ transform: (chunk, controller) => controller.enqueue(typeof chunk === "string" ? new TextEncoder().encode(chunk) : chunk) });
  }
}

export function installGlobals(): void {
  // Programs count on it, as the SDK does for cron expressions.
  process.env.TZ = "UTC";
  installMessages();
  Object.assign(globalThis, { self: globalThis, scheduler: { wait }, CloseEvent, ErrorEvent, IdentityTransformStream, WebSocket, WebSocketPair, WebSocketRequestResponsePair });
  Object.defineProperty(globalThis, "navigator", { value: { userAgent: "Cloudflare-Workers", hardwareConcurrency: 1, language: "en" }, configurable: true });
  Object.assign(crypto.subtle, { timingSafeEqual });
  if (!("withResolvers" in Promise)) Object.assign(Promise, { withResolvers: () => new Deferred() });
}
