// Buffers the lines of a handler's log until they are sent. It does no I/O.

import { digest } from "./digests.js";
import type { LogLine } from "./records.js";
import type { Scope } from "./scope.js";

/** The server stores no more lines than this for a task. */
const LINES_MAX = 1_000;
const MESSAGE_CHARS_MAX = 4_000;
/** The amount of log text that fits into a request beside its records. */
const REQUEST_CHARS_MAX = 100_000;

export class Logs {
  readonly #unsent: LogLine[] = [];
  readonly #occurrences = new Map<string, number>();

  get isEmpty(): boolean {
    return this.#unsent.length === 0;
  }

  /**
   * Adds a line. Its id is derived from its text and its position in the handler, so that the server can drop the lines
   * that a replay repeats.
   */
  add(scope: Scope, level: string, text: string, now: number): void {
    // An earlier attempt has already run this code and logged its lines.
    if (scope.isReplaying) return;

    const message = text.slice(0, MESSAGE_CHARS_MAX).replace(/\p{Surrogate}/gu, "\uFFFD");
    // `lastOrder` identifies the last operation that ended in the scope, and so locates the line within the scope's
    // code.
    const lineHash = digest([scope.key, scope.tries, scope.lastOrder, level, message]);
    const occurrence = (this.#occurrences.get(lineHash) ?? 0) + 1;
    if (this.#occurrences.size >= LINES_MAX) this.#occurrences.clear();
    this.#occurrences.set(lineHash, occurrence);

    const writer = scope.parent && { key: scope.key, step: scope.label };
    this.#unsent.push({ id: `${lineHash}-${occurrence}`, ...writer, at_ms: now, level, message });
    if (this.#unsent.length > LINES_MAX) this.#unsent.shift();
  }

  /** Removes and returns the oldest lines that fit into one request. */
  take(): LogLine[] {
    let chars = 0;
    let count = 0;
    for (const { message } of this.#unsent) {
      chars += String(message).length;
      if (chars > REQUEST_CHARS_MAX) break;
      count += 1;
    }
    return this.#unsent.splice(0, count);
  }
}
