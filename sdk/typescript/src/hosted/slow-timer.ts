// Reports a scheduled method, an alarm or a hook that does not end. Other work of the instance waits for such code, and
// nothing else would show why that work has stopped.

import { clearTimeout, setTimeout } from "node:timers";

const SLOW_AFTER_SECONDS = 15 * 60;
/** The longest delay that `setTimeout` accepts. */
const DELAY_MAX_MS = 2 ** 31 - 1;

interface Logger {
  log: (problem: unknown) => void;
}

/**
 * Logs a line if `method` is still running after `seconds`. `waiting` names the work that the method holds up. Call the
 * returned function when the method has ended.
 */
export function watchHook(instance: Logger, method: string, waiting: string, seconds = SLOW_AFTER_SECONDS): () => void {
  const message =
    `${method}() has been running for ${seconds} seconds. ${waiting} wait until it ends, so ` +
    "give its work a timeout.";
  const timer = setTimeout(() => instance.log(message), Math.min(seconds * 1000, DELAY_MAX_MS)).unref();
  return () => clearTimeout(timer);
}

/** Like `watchHook`, for a scheduled method or an alarm. An instance runs one timer at a time. */
export function watchTimer(instance: Logger, method: string, seconds?: number): () => void {
  return watchHook(instance, method, "The instance's other scheduled calls", seconds);
}
