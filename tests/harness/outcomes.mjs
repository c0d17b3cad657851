// A reporter for `node --test` that writes one line of JSON for each test, so that run.mjs can name skips and failures with their reasons.

import { appendFileSync } from "node:fs";
import { Transform } from "node:stream";

function record({ type, data }) {
  if (type !== "test:pass" && type !== "test:fail") return;
  const skipped = data.skip !== undefined && data.skip !== false;
  // A skipped suite reports none of its tests, so it stands for them.
  if (data.details.type === "suite" && !skipped) return;
  const verdict = skipped ? "skipped" : type === "test:pass" ? "passed" : "failed";
  const outcome = { title: data.name, verdict, reason: data.skip ?? data.details.error?.message };
  // A forced exit does not wait until a reporter's destination is written.
  appendFileSync(process.env.TEST_OUTCOMES_FILE, `${JSON.stringify(outcome)}\n`);
}

export default new Transform({
  writableObjectMode: true,
  transform(event, _encoding, done) {
    record(event);
    done();
  },
});
