// Rules of every kind, with what they have counted and the tasks that they hold.

import assert from "node:assert/strict";
import { becomes } from "../../harness/hosted-world.mjs";
import { Rules } from "../../harness/rules.mjs";
import { DAY_MS } from "../../harness/time.mjs";
import { Parties } from "./parties.mjs";
import { report } from "./usage.mjs";

/** Each rule matches the tasks whose tag `rule` is its name. */
const RULES = {
  running: { per: "org", running: 1, exceptions: { big: { running: 2 } } },
  pause: { running: 0 },
  fair: { per: "org", fair: true },
  rate: { use: { requests: 2 }, every_ms: DAY_MS },
  wait: { per: "org", use: { cost: 1 }, every: "day", time_zone: "Europe/Berlin", then: "wait" },
  fail: { use: { cost: 1 }, every: "month", then: "fail" },
  ask: { per: "org", use: { cost: 1 }, every: "month", then: "ask" },
};

const give = (parties, rule, org = "acme") => parties.give({ tags: { rule, org } });
const acquire = (parties, claim, id, amounts = {}) => report(parties, claim, id, amounts, { acquire: true });

async function assertHeld(parties, task, rule) {
  await parties.assertUnclaimable(task, `the rule ${rule} holds the task`);
  await becomes(async () => (await parties.show(task)).held_by, rule);
}

export async function fillRules(server) {
  const parties = await Parties.make(server, "ruled");
  for (const [rule, terms] of Object.entries(RULES)) await new Rules(parties).set(rule, { match: { rule }, ...terms });
  const [claims, held] = [{}, {}];
  for (const rule of ["running", "rate", "wait", "fail", "ask"])
    claims[rule] = await parties.claim(await give(parties, rule));
  await acquire(parties, claims.rate, "first", { requests: 1 });
  for (const rule of ["wait", "fail", "ask"]) await report(parties, claims[rule], "spend", { cost: 1 });
  await acquire(parties, claims.ask, "asks");
  for (const rule of ["running", "pause", "wait", "ask"]) {
    held[rule] = { id: (await give(parties, rule)).id };
    await assertHeld(parties, held[rule], rule);
  }
  for (const org of ["acme", "acme", "acme", "acme", "small"]) await give(parties, "fair", org);
  const paths = [
    "/rules",
    ...Object.keys(RULES).map((rule) => `/rules/${rule}`),
    "/rules/wait?value=acme",
    "/questions",
    "/tasks?tags=org=acme&limit=100",
  ];
  return {
    who: { ruledClient: parties.kept.client },
    asked: paths.map((path) => ["ruledClient", path]),
    unfinished: { parties: parties.kept, claims, held },
  };
}

export async function continueRules(server, { parties: kept, claims, held }) {
  const parties = Parties.on(server, kept);
  const rules = new Rules(parties);
  for (const [rule, task] of Object.entries(held)) await assertHeld(parties, task, rule);
  const next = async () => (await parties.ok(parties.provider, "POST /claim"))[0].task.tags.org;
  assert.ok([await next(), await next(), await next()].includes("small"), "organisations take turns");

  assert.equal((await acquire(parties, claims.rate, "second", { requests: 1 })).wait_ms, 0);
  assert.ok(
    (await acquire(parties, claims.rate, "third", { requests: 1 })).wait_ms > 0,
    "the first request still counts",
  );
  await assert.rejects(acquire(parties, claims.fail, "more"), /BUDGET_SPENT/);

  await parties.end(claims.running, "complete");
  await rules.delete("pause");
  await rules.set("wait", { ...RULES.wait, match: { rule: "wait" }, use: { cost: 2 } });
  await parties.answer(claims.ask.task, true);
  for (const task of Object.values(held)) await parties.respond(task);
  assert.deepEqual((await rules.use("wait", "acme")).used, { cost: "1" });
}
