// Notices a program that builds lists for Anthropic, which omit the system messages, but never reads those messages.
//
// A correct program may call `system()` just after `anthropic()`, or on another history. So the state belongs to the
// process, and the first omission only starts a grace period.

import { warnOnce } from "../warn-once.js";

const GRACE_MS = 10_000;

let hasBeenRead = false;
let firstOmissionMs: number | undefined;

export function noteSystemRead(): void {
  hasBeenRead = true;
}

export function noteSystemOmitted(): void {
  firstOmissionMs ??= performance.now();
  if (hasBeenRead || performance.now() - firstOmissionMs <= GRACE_MS) return;

  warnOnce(
    "`anthropic()` omits a history's system messages, and this program has not called `system()`. If the model " +
      "should get them, pass `history.system()` as the `system` parameter.",
  );
}
