// Suites that not every machine can run.

import { describe, test } from "node:test";

/** A suite, or with a `reason` one skipped test in its place: Node does not count the tests of a skipped suite. */
export function describeUnless(reason, title, define) {
  if (reason) test(title, { skip: reason }, () => {});
  else describe(title, define);
}
