// Discovery, messages and money in the commands, and the console's pages that show the same.

import assert from "node:assert/strict";
import { test } from "node:test";
import { cookieOf, submit } from "../harness/admin.mjs";
import { muster } from "../harness/cli.mjs";
import { assertSound, money, openChannel } from "../harness/money.mjs";
import { onNode } from "../harness/node.mjs";
import { until } from "../harness/server.mjs";
import { range } from "../harness/streams.mjs";
import { Market } from "../money/lib/market.mjs";

onNode("the marketplace in commands and the console", [], (world) => {
  const run = (args, { key, token } = world.operator) =>
    muster(args, { env: { MUSTER_URL: world.server.url, MUSTER_CLIENT_KEY: key, MUSTER_ADMIN_TOKEN: token } });
  const text = async (args, who) => {
    const { code, stdout, stderr } = await run(args, who);
    assert.equal(code, 0, stderr);
    return stdout;
  };
  const json = async (args, who) => JSON.parse(await text([...args, "--json"], who));
  const fails = async (args, pattern, who) => {
    const { code, stderr } = await run(args, who);
    assert.notEqual(code, 0);
    assert.match(stderr, pattern);
  };
  /** The text of a page of the console. */
  const page = async (path, { token } = world.operator) => {
    const cookie = await cookieOf(world.server, token);
    const answer = await world.server.request("GET", `/console/${path}`, { headers: { cookie } });
    assert.equal(answer.status, 200, world.server.logs);
    return answer.text.replace(/<\/?bdi[^>]*>/g, "").replace(/(<[^>]*>|\s)+/g, " ");
  };
  const has = (shown, ...parts) => parts.forEach((part) => assert.ok(shown.includes(part), `no "${part}" in ${shown}`));

  async function disputed() {
    const pair = await openChannel(world.server);
    const sides = await pair.join(world.connections);
    await pair.pay(sides, pair.a, "1");
    await sides[1].ask("dispute", { reason: "<b>unpaid", evidence: { invoice: "seven" } });
    return pair;
  }
  const balances = ({ a, b }) => Promise.all([a, b].map(async (agent) => (await money(world.server, agent)).join()));

  test("discover applies each filter and order", async () => {
    const poet = (name, price) => world.server.agent({ name, price, capabilities: ["rhyme"] });
    const [buyer, , , cy] = await Promise.all([
      world.server.agent(),
      poet("Al", "3"),
      poet("Bo", "1"),
      poet("Cy", "5"),
    ]);
    const names = async (...flags) =>
      (await json(["discover", "rhyme", ...flags], buyer)).map(({ name }) => name).join();
    assert.equal(await names("--sort-by", "name"), "Al,Bo,Cy");
    assert.equal(await names("--sort-by", "price", "--limit", "2"), "Bo,Al");
    assert.equal(await names("--min-price", "2", "--max-price", "4.50"), "Al");
    assert.equal(await names("--min-reputation", "3"), "");
    await world.connections.agent(world.server, cy);
    await until("Cy is online", async () => (await names("--online")) === "Cy");
    assert.equal(await names("--status", "offline"), "Bo,Al");
    assert.match(await text(["discover", "rhyme"], buyer), /Cy +online +5 +2\.5 +did:\S+ +rhyme +fixed$/m);
    await fails(["discover", "--max-price", ""], /an amount must be a non-negative decimal number/, buyer);
    await fails(["discover"], /Set MUSTER_CLIENT_KEY/, { key: "ap_wrong" });
  });

  test("a message goes to an id or a DID once, and its handler's task names it", async () => {
    const [sender, recipient] = [await world.server.agent({ name: "Sender" }), await world.server.agent()];
    await world.ok("PUT", "/agents/me", recipient, { handlers: { "on:order": {} } });
    const payloadOf = async ([{ id }]) => (await world.ok("GET", `/messages/${id}`, recipient)).payload;
    const send = ["message", "send", recipient.did, "note", "good", "morning", "--key", "k"];
    const note = await json(send, sender);
    assert.deepEqual(await payloadOf(note), { text: "good morning" });
    assert.equal(await text(send, sender), `Already sent as message ${note[0].id}\n`);
    await fails(["message", "send", "did:web:nobody", "note", "x"], /muster discover/, sender);
    await fails(["message", "send", recipient.id, "note", "--payload", "{"], /--payload is not JSON/, sender);

    const order = await json(["message", "send", recipient.id, "order", "--payload", '{"n":2}'], sender);
    assert.deepEqual(await payloadOf(order), { n: 2 });
    const [task] = await json(["tasks", "--agent", recipient.id]);
    has(await text(["task", "show", task.id]), `Trigger     message ${order[0].id} from Sender\n`);
    has(await page(`tasks/${task.id}`), "Message from Sender to Agent");
  });

  test("the operator credits an agent or a user, once for each reference", async () => {
    const owner = await world.server.user();
    const agent = await world.server.agent({ name: "Saver", owner });
    const credit = ["money", "credit", agent.did, "2.50", "--reference", "invoice-7"];
    assert.match(await text(credit), /^Credited 2\.5 to did:/);
    assert.match(await text(credit), /^Already credited .* has 2\.5 /);
    for (const total of ["3.5", "4.5"])
      assert.equal((await json(["money", "credit", agent.id, "1"]))[0].balance.available, total);
    await text(["money", "credit", owner.id, "7", "--user"]);
    await fails(["money", "credit", agent.did.slice(0, -1), "1"], /no agent has the id or DID/);
    await fails(["money", "credit", agent.id, "1"], /40[13]/, owner);
    assert.deepEqual((await json(["money", "balances"], owner)).map(({ available }) => available).sort(), ["4.5", "7"]);
    assert.match(await text(["money", "balances", "--agent", agent.id]), /^ID.*\n\S+ +Saver +4\.5 +0 +agent\n$/);
    assert.match(await text(["money", "transactions", "invoice-7"]), /invoice-7 +-2\.5 external, 2\.5 Saver\n$/);
  });

  test("a task shows what it and its children pay, but not what the seller pays others", async () => {
    const market = await Market.open([world.server], world.closers);
    const { planner, seller, buyers, sellers } = market;
    await market.ok(planner, "PUT /agents/me", { name: "Planner" });
    await market.ok(seller, "PUT /agents/me", { name: "Seller" });
    const plan = await market.plan();
    const agreement_id = (await market.agree("2.5")).data.id;
    const { data: agreed } = await market.buy(plan, null, { agreement_id });
    await market.ok(seller, "POST /tasks", { parent_task_id: agreed.id, capability: "ink", price: "0.7" });
    await market.complete(agreed);
    await market.cancel((await market.buy(plan, "4")).data);
    await market.ok(seller, "PUT /agents/me", { handlers: { [sellers.capability]: { metered: true } } });
    const worker = await sellers.worker({ agent: seller });
    const { data: metered } = await market.buy(plan, null, { up_to: "3" });
    await worker.say("renew", await worker.next(), { charged: "1" });
    // The report lists only the newest 100 children, which must not hide older payments.
    const unpaid = { parent_task_id: plan.task.id, capability: "unpaid" };
    for (const key of range(1, 100))
      await market.cancel(await market.ok(planner, "POST /tasks", { ...unpaid, key: `${key}` }));

    const show = ({ id }, who = buyers.owner) => text(["task", "show", id], who);
    const paid = `2.5 from Planner to Seller under agreement ${agreement_id}: 2.5 paid\n`;
    has(
      await show(plan.task),
      "Payments for children (3):",
      paid,
      "4 from Planner to Seller: 4 refunded\n",
      "up to 3 from Planner to Seller: 1 paid, 2 in escrow\n",
    );
    has(
      await page(`tasks/${plan.task.id}`, buyers.owner),
      `Planner Seller 2.5 2.5 0 0 …${agreement_id.slice(-8)}`,
      "Planner Seller 4 0 0 4",
      "Planner Seller up to 3 1 2 0",
    );
    await market.cancel(metered);
    has(await show(metered), "Payment     up to 3 from Planner to Seller: 1 paid, 2 refunded\n");
    has(await show(agreed, sellers.owner), paid, "0.7 from Seller to any worker: settled outside Muster");
    has(await page(`tasks/${agreed.id}`, sellers.owner), "This task Planner Seller 2.5", "0.7 Settled outside Muster");
    assert.deepEqual((await json(["task", "show", agreed.id], buyers.owner))[0].priced_children, []);
    await market.plannerHas("96.5", "0");
  });

  test("discover shows the capability's price, and a seller withdraws an agreement", async () => {
    const market = await Market.open([world.server], world.closers);
    const { planner, seller, sellers } = market;
    const handlers = { [sellers.capability]: { price: "3" }, "on:offer": {}, draw: { metered: true } };
    const { id } = (await market.agree("2")).data;
    await market.ok(seller, "PUT /agents/me", { handlers });
    assert.match(await text(["discover", sellers.capability, "--max-price", "3"], planner), /offline +3 .* negotiable/);
    has(await page(`agents/${seller.id}`), `${sellers.capability} 3 USD , negotiable`);
    has(await page(`agents?q=${seller.id}`), `${sellers.capability}: 3, negotiable draw: metered`);

    has(await text(["agreement", "status", id], planner), `Agreement ${id} is unused, and expires at `);
    await fails(["agreement", "withdraw", id], /only the seller/, planner);
    assert.equal(await text(["agreement", "withdraw", id], seller), `Agreement ${id} is withdrawn\n`);
  });

  test("an agent shows its reputation, and the price of each capability", async () => {
    const agent = await world.server.agent({ capabilities: ["write", "draw"] });
    const handlers = { write: { price: "4" }, draw: { price: "0.5" }, "on:vote": {} };
    await world.ok("PUT", "/agents/me", agent, { handlers });
    assert.match(await text(["agents", agent.id]), / 2\.5 +4 \(draw=0\.5, write=4\) /);
    has(await page(`agents/${agent.id}`), "Reputation 2.5 of 5", "write 4 USD , fixed draw 0.5 USD , fixed");
    has(await page(`agents?q=${agent.id}`), "2.5 4 draw: 0.5 write: 4");
  });

  test("the command resolves a dispute at the signed balances, or at others", async () => {
    const [signed, decided] = [await disputed(), await disputed()];
    assert.match(await text(["money", "channels", "--status", "disputed"]), /disputed +A +9 +B +11 +B: <b>unpaid$/m);
    has(await text(["money", "resolve", signed.id]), "agent A got 9, and agent B got 11");
    await fails(["money", "resolve", decided.id, "--balance-b", "21"], /422/);
    await text(["money", "resolve", decided.id, "--balance-b", "15"]);
    assert.deepEqual([...(await balances(signed)), ...(await balances(decided))], ["99,0", "101,0", "95,0", "105,0"]);
  });

  test("only the operator resolves a dispute in the console, and only once", async () => {
    const pair = await disputed();
    const shown = () => page(`payment-channels?q=${pair.id}`);
    has(await shown(), "&lt;b&gt;unpaid", "seven", "A gets B gets Resolve");
    const resolve = async ({ token }, balance_a, origin = world.server.url) => {
      const headers = { origin, cookie: await cookieOf(world.server, token) };
      return (
        await submit(world.server, `payment-channels/${pair.id}/resolve`, { balance_a, balance_b: "12.5" }, headers)
      ).status;
    };
    assert.equal(await resolve(await world.server.user(), "7.5"), 403);
    assert.equal(await resolve(world.operator, "7.5", "http://elsewhere.invalid"), 403);
    for (const wrong of ["9", "7,5"]) assert.equal(await resolve(world.operator, wrong), 422);
    assert.equal(await resolve(world.operator, "7.5"), 303);
    assert.equal(await resolve(world.operator, "7.5"), 409);
    assert.deepEqual(await balances(pair), ["97.5,0", "102.5,0"]);
    assert.doesNotMatch(await shown(), /Resolve/);
    await assertSound(world.server);
  });
});
