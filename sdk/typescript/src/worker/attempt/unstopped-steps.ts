// Reports a step whose function may overlap with the step's next try. Nothing stops a function that ignores its signal.

import type { StepRecord } from "../replay/records.js";
import type { Scope } from "../replay/scope.js";
import type { Attempt } from "./attempt.js";
import { stepOutlivesAttempt, stepStillRunning } from "./warnings.js";

/** A function gets this long to react to its signal. */
const GRACE_MS = 1_000;

export class UnstoppedSteps {
  readonly #attempt: Attempt;
  /** The tries whose functions have yet to return. */
  readonly #running = new Set<{ scope: Scope; generation: number }>();

  constructor(attempt: Attempt) {
    this.#attempt = attempt;
  }

  /** Notes that the application's function begins. Call the result when that function has returned. */
  begin(scope: Scope): () => void {
    const stepTry = { scope, generation: scope.generation };
    this.#running.add(stepTry);
    return () => void this.#running.delete(stepTry);
  }

  /** Warns of the functions that have timed out, and whose steps are about to run again. */
  warnBeforeNextTry(repeated: StepRecord[]): void {
    for (const { scope, generation } of this.#running) {
      const hasTimedOut = scope.generation !== generation && !scope.isAborted;
      if (hasTimedOut && repeated.some(({ key }) => key === scope.key)) {
        this.#attempt.warn(stepStillRunning(scope.label));
      }
    }
  }

  /** Call this after the attempt has ended, and before the server learns of that. */
  async warnBeforeNextAttempt(): Promise<void> {
    const attempt = this.#attempt;
    if (attempt.stopReason !== "timed_out" && attempt.stopReason !== "shutdown") return;

    const deadline = performance.now() + GRACE_MS;
    while (this.#interruptedNames().length > 0) {
      if (!(await attempt.changed.wait(Math.max(0, deadline - performance.now())))) break;
    }
    for (const name of this.#interruptedNames()) attempt.warn(stepOutlivesAttempt(name));
  }

  /** Leaves out the tries that a timeout or a lost race had abandoned before the attempt ended. */
  #interruptedNames(): string[] {
    return [...this.#running]
      .filter(({ scope, generation }) => scope.generation === generation && !scope.isAborted)
      .map(({ scope }) => scope.label);
  }
}
