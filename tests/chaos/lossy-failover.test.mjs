// A real cluster under a light load, whose clients lose their network and whose database then loses commits in a failover.

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import path from "node:path";
import { test } from "node:test";
import { forget, runFolder } from "./folders.mjs";
import { Run } from "./run.mjs";
import { parse } from "./scenario.mjs";

const SCENARIO = path.join(import.meta.dirname, "scenarios/lossy-failover.chaos");
/** A busy machine is no reason to fail: what is generous here is time, never content. */
const BOUNDS = { presence: 20_000, silence: 20_000 };

test("a failover that loses commits is reported, and leaves no hole in a stream, an answer, a mailbox or a channel", {
  timeout: 420_000,
}, async (context) => {
  const scenario = parse(readFileSync(SCENARIO, "utf8"));
  const folder = runFolder("lossy-failover");
  // No step cuts a link, so the run needs no root.
  const run = new Run({ title: "lossy-failover", scenario, folder, ...scenario, network: "loopback", bounds: BOUNDS });
  const { ok, text, figures } = await run.run();
  for (const line of text.split("\n")) context.diagnostic(line);
  assert.ok(ok, `${text}\nHistories and logs: ${folder}`);

  // A run in which nothing happens proves nothing.
  assert.equal(figures.losses, 1);
  for (const load of ["acknowledged", "messages", "published", "jobs"])
    assert.ok(figures[load] > 5, `${load}: ${figures[load]}`);
  forget(folder);
});
