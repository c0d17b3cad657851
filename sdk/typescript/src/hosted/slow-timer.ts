// Reports a scheduled method or an alarm that does not end. An instance runs one timer at a time, so nothing else would
// show why its other timers have stopped.

import { clearTimeout, setTimeout } from "node:timers";

const SLOW_AFTER_SECONDS = 15 * 60;
/** The longest delay that `setTimeout` accepts. */
const DELAY_MAX_MS = 2 ** 31 - 1;

/** Logs a line if `method` is still running after `seconds`. Call the returned function when the method has ended. */
export function watchTimer(
  instance: { log: (problem: unknown) => void },
  method: string,
  seconds = SLOW_AFTER_SECONDS,
): () => void {
  const message =
    `${method}() has been running for ${seconds} seconds. The instance's other scheduled calls wait until it ends, so ` +
    "give its work a timeout.";
  const timer = setTimeout(() => instance.log(message), Math.min(seconds * 1000, DELAY_MAX_MS)).unref();
  return () => clearTimeout(timer);
}
