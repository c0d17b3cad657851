// The main job without rules, beside one that matches nothing, and under two with 1,000 keys; then beside held tasks.
//
//   node rules.mjs     BENCH_ROUNDS: 3 by default; BENCH_HELD: 100,000

import { firstToken, medians, request, submission, taskRate, together } from "./scenarios.mjs";
import { System } from "./systems.mjs";

const ROUNDS = Number(process.env.BENCH_ROUNDS ?? 3);
const HELD = Number(process.env.BENCH_HELD ?? 100_000);
const KEYS = 1_000;
const RULES = {
  "no rule": [],
  "no matching rule": [{ match: { capability: "other" }, running: 1 }],
  "two rules": [
    { per: "org", running: 3 },
    { per: "org", use: { tasks: 1_000 }, every_ms: 60_000 },
  ],
};

function setRules({ server, key }, rules) {
  return together(rules.length, (n) => server.ok("PUT", `/api/v1/rules/${n}`, { key, body: rules[n] }));
}

async function underRules(system, rules) {
  let count = 0;
  system.terms = () => ({ tags: { org: (count += 1) % KEYS } });
  await setRules(system, rules);
  return taskRate(system);
}

/** The two nodes take turns, since the machine's speed drifts while one of them is filled. */
async function besideHeld(empty, full) {
  for (const system of [empty, full]) {
    system.terms = () => ({ tags: { org: "small" } });
    await setRules(system, [{ per: "org", running: 3, exceptions: { large: { running: 0 } } }]);
  }
  await together(100, async () => {
    for (let count = 0; count < HELD / 100; count += 1)
      await request(full, "/api/v1/tasks", submission({ tags: { org: "large" } }), () => {});
  });
  const rounds = [];
  while (rounds.length < 3 * ROUNDS)
    rounds.push({
      "first token, empty": (await firstToken(empty)).firstTokenMs,
      [`beside ${HELD} held`]: (await firstToken(full)).firstTokenMs,
    });
  return medians(rounds, 2);
}

for (const store of ["embedded", "postgres"]) {
  const more = [`queue.open_per_owner_max=${2 * HELD}`];
  const start = (system) => system.startMuster({ onPostgres: store === "postgres", more });
  const figures = Object.keys(RULES).map((name) => [name, []]);
  for (let round = 0; round < ROUNDS; round += 1)
    for (const [name, rounds] of figures)
      rounds.push(await System.measure(start, (system) => underRules(system, RULES[name])));
  console.log(store);
  console.table(Object.fromEntries(figures.map(([name, rounds]) => [name, medians(rounds, 3)])));
  console.table(await System.measure(start, (empty) => System.measure(start, (full) => besideHeld(empty, full))));
}
process.exit();
