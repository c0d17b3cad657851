// Exceptions that no handler catches: a timer's callback throws, a promise is not awaited. One instance's must not end all others.

import { scopes } from "./context.js";

/** Node raises unhandled rejections here too, and both in the async context they came from. */
function onUncaught(error: unknown): void {
  const instance = scopes.getStore()?.instance;
  // Only logged: a stray exception of `onError` itself would never end.
  if (instance) return instance.log(error);
  console.error(error);
  // Not an agent's: the process fares as it would without this listener.
  if (process.listenerCount("uncaughtException") === 1) process.exit(1);
}

export function containStrays(): void {
  process.off("uncaughtException", onUncaught).on("uncaughtException", onUncaught);
}
