// Keeps a step's next try from overlapping with an earlier one. Nothing stops a function that ignores its signal.

import { isFinished } from "../replay/records.js";
import type { Scope } from "../replay/scope.js";
import { stepStillRunning } from "../stops.js";
import type { Attempt } from "./attempt.js";

const RETURN_MS = 60_000;

export class UnstoppedSteps {
  readonly #attempt: Attempt;
  /** The tries whose functions have yet to return. */
  readonly #running = new Set<{ scope: Scope }>();

  constructor(attempt: Attempt) {
    this.#attempt = attempt;
  }

  /** Notes that the application's function begins. Call the result when that function has returned. */
  begin(scope: Scope): () => void {
    const stepTry = { scope };
    this.#running.add(stepTry);
    return () => {
      this.#running.delete(stepTry);
      this.#attempt.changed.notify();
    };
  }

  /** Counts an uncaught exception as the end of the functions around it, whose promises may never settle. */
  noteUncaught({ path }: Scope): void {
    for (const stepTry of this.#running) {
      if (path.includes(stepTry.scope)) this.#running.delete(stepTry);
    }
  }

  /** Returns false if a function still runs after this long. */
  async haveReturnedWithin(ms: number): Promise<boolean> {
    await this.#attempt.changed.until(() => this.#running.size === 0, ms);
    return this.#running.size === 0;
  }

  /**
   * Call this before the next try of the handler or of a step. It stops the task if a function that will run again does
   * not return in time, unless the step's idempotency key makes an overlap safe.
   */
  async awaitBeforeNextTry(outer: Scope): Promise<void> {
    const attempt = this.#attempt;
    const runsAgain = ({ path }: Scope): boolean =>
      path.includes(outer) && !path.some(({ key }) => isFinished(attempt.replay.records.get(key)));
    const running = (): Scope[] => [...this.#running].map(({ scope }) => scope).filter(runsAgain);
    // A step's wait ends with its attempt. The handler's wait begins only after that.
    const isPointless = (): boolean => attempt.isLost || outer.isAborted || (Boolean(outer.parent) && attempt.hasEnded);

    await attempt.changed.until(() => isPointless() || running().length === 0, RETURN_MS);
    // A step that encloses a running step is only waiting for that one.
    const steps = running();
    const unsafe = steps.find((step) => !step.hasTakenKey && !steps.some((inner) => isInside(inner, step)));
    if (unsafe && !isPointless()) attempt.failWith(stepStillRunning(unsafe.label));
  }
}

const isInside = (inner: Scope, outer: Scope): boolean => inner !== outer && inner.path.includes(outer);
