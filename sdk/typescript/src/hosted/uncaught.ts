// Catches uncaught exceptions, so that an error in one agent instance does not end the process and all other instances
// with it. Such an exception can come from a timer's callback or from an unawaited promise.

import { eventContexts } from "./context.js";

/**
 * Handles uncaught exceptions and unhandled rejections. Node reports both in the async context in which they occurred,
 * which identifies the instance.
 */
function onUncaught(error: unknown): void {
  const instance = eventContexts.getStore()?.instance;
  // The error is only logged. Passing it to `onError` could loop forever if that hook causes another uncaught
  // exception.
  if (instance) return instance.log(error);
  console.error(error);
  // The error did not come from an agent, so the process exits as it would without this listener.
  if (process.listenerCount("uncaughtException") === 1) process.exit(1);
}

export function containUncaughtErrors(): void {
  process.off("uncaughtException", onUncaught).on("uncaughtException", onUncaught);
}
