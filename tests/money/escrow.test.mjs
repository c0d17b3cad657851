// Money in escrow always has a way out, and a price between owners is in escrow. cluster.test.mjs runs the cases on several nodes.

import assert from "node:assert/strict";
import { test } from "node:test";
import { cookieOf, submit } from "../harness/admin.mjs";
import { muster } from "../harness/cli.mjs";
import { assertSound, money, strandEscrow } from "../harness/money.mjs";
import { onNodeWith } from "../harness/node.mjs";
import { assertRefused } from "../harness/rest.mjs";
import { until } from "../harness/server.mjs";
import { idIn, query } from "../harness/stored.mjs";
import { DAY_MS } from "../harness/time.mjs";
import { ESCROW_CASES } from "./lib/escrow-cases.mjs";
import { Market } from "./lib/market.mjs";

const SETTINGS = ["drills.enabled=true", "alerts.every_ms=200", `tasks.retention_ms=${DAY_MS / 24}`];
const NOBODY = { id: "00000000-0000-0000-0000-000000000000" };

onNodeWith({ finalCheck: assertSound })("escrow", SETTINGS, (world) => {
  const open = () => Market.open([world.server], world.closers);
  const order = ({ planner, seller, sellers }, more) =>
    world.ok("POST", "/tasks", planner, { provider_agent_id: seller.id, capability: sellers.capability, ...more });

  for (const [name, check] of Object.entries(ESCROW_CASES)) test(name, async () => check(await open()));

  test("the buyer is refunded if an older release has erased the seller during the review", async () => {
    const { server } = world;
    const market = await open();
    const task = await order(market, { price: "4", review_ms: DAY_MS });
    await market.complete(task);
    await query(server, `UPDATE tasks SET provider = ${idIn(server, NOBODY)} WHERE id = ${idIn(server, task)}`);

    assert.equal((await market.ok(market.planner, `POST /tasks/${task.id}/accept`)).escrow, "refunded");
    assert.deepEqual(await money(server, market.planner), ["100", "0"]);
  });

  test("stranded money raises an alert, and the operator releases it by command or in the console", async () => {
    const { server, operator } = world;
    const market = await open();
    await market.ok(market.seller, "PUT /agents/me", { default_price: "0" });
    const [first, second] = [await order(market, { price: "4" }), await order(market, { price: "3" })];
    for (const task of [first, second]) await strandEscrow(server, task);

    const audit = await world.ok("GET", "/admin/ledger/audit", operator);
    assert.deepEqual([audit.stranded_accounts, audit.stranded_micros], [2, 7_000_000]);
    const hasAlert = async () =>
      (await world.ok("GET", "/admin/alerts", operator)).some(({ type }) => type === "stranded_money");
    await until("the alert", hasAlert);
    const countFor = async (user) => (await world.ok("GET", "/admin/ledger/stranded", user)).length;
    assert.deepEqual([await countFor(market.buyers.owner), await countFor(market.sellers.owner)], [2, 0]);

    const env = { MUSTER_URL: server.url, MUSTER_ADMIN_TOKEN: operator.token };
    const listed = await muster(["money", "stranded"], { env });
    assert.match(listed.stdout, new RegExp(`${first.id} +escrow +4 +Agent`));
    const released = await muster(["money", "release", first.id, "--to", market.seller.did], { env });
    assert.equal(released.stdout, `Released 4 to agent ${market.seller.id}\n`, released.stderr);
    const again = await world.ask("POST", `/admin/ledger/stranded/${first.id}/release`, operator, {});
    assertRefused(again, 404, "NOT_FOUND");

    const cookie = await cookieOf(server, operator.token);
    const page = await server.request("GET", "/console/balances", { headers: { cookie } });
    assert.ok(page.text.includes(`action="/console/stranded/${second.id}/release"`), page.text);
    const sent = await submit(
      server,
      `stranded/${second.id}/release`,
      { agent_id: "" },
      { cookie, origin: server.url },
    );
    assert.equal(sent.status, 303);

    assert.deepEqual(await money(server, market.planner), ["96", "0"]);
    assert.deepEqual(await money(server, market.seller), ["4", "0"]);
    await until("the alert has cleared", async () => !(await hasAlert()));
  });

  test("retention keeps a task until its review is over", async () => {
    const { server } = world;
    const market = await open();
    await market.ok(market.seller, "PUT /agents/me", { default_price: "0" });
    const [paid, inReview] = [
      await order(market, { price: "1" }),
      await order(market, { price: "4", review_ms: DAY_MS }),
    ];
    for (const task of [inReview, paid]) await market.complete(task);
    const isDeleted = async ({ id }) => (await market.ask(market.planner, `GET /tasks/${id}`)).status === 404;
    const deletion = (task) =>
      until("the task has expired", () => server.advanceClock(1, { purge: true }).then(() => isDeleted(task)));

    await server.advanceClock(DAY_MS / 2);
    await deletion(paid);
    assert.equal(await isDeleted(inReview), false);

    await server.advanceClock(DAY_MS / 2);
    await deletion(inReview);
    assert.deepEqual(await money(server, market.seller), ["5", "0"]);
  });
});
