// Catches uncaught exceptions, such as those from a timer's callback or an unawaited promise. Otherwise an error in one
// agent instance would end the process, and with it all other instances.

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
