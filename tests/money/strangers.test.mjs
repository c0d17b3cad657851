// What an agent of another owner cannot spend: a seller's reputation, and a recipient's storage and mailbox.

import assert from "node:assert/strict";
import { test } from "node:test";
import { list } from "../harness/admin.mjs";
import { assertSound, signingAgent } from "../harness/money.mjs";
import { onNodeWith } from "../harness/node.mjs";
import { Line } from "../harness/queues.mjs";
import { assertRefused } from "../harness/rest.mjs";
import { until } from "../harness/server.mjs";

const MINUTE_MS = 60_000;
const QUOTA_BYTES = 400_000;
const LARGE_TEXT = "x".repeat(QUOTA_BYTES / 10);

const onStrangersNode = onNodeWith({
  set: ["drills.enabled=true"],
  finalCheck: assertSound,
  extend(world) {
    /** An agent of a new user, unless `owner` is given. */
    world.member = async ({ owner, ...options } = {}) => {
      const user = owner ?? (await world.server.user());
      return Object.assign(await signingAgent(world.server, { owner: user, ...options }), { owner: user });
    };
    world.recipient = async (...handlers) => {
      const agent = await world.member();
      await world.ok("PUT", "/agents/me", agent, { handlers: Object.fromEntries(handlers.map((name) => [name, {}])) });
      return agent;
    };
    world.line = async (agent, options) => {
      const line = await Line.open(world.server, agent, options);
      world.closers.push(() => line.close());
      return line;
    };
    world.worker = async (agent, capability) => {
      const line = await world.line(agent);
      await line.push("work.ready", { slots: 1, capabilities: [capability] });
      return line;
    };
    world.order = (buyer, seller, more) =>
      world.ok("POST", "/tasks", buyer, { provider_agent_id: seller.id, capability: "code", ...more });
    world.send = (from, to, more) =>
      world.ask("POST", "/messages", from, { to_agent_id: to.id, type: "note", payload: {}, ...more });
    world.alerts = async ({ owner }) => (await list(world.server, owner, "alerts")).map(({ type }) => type);
  },
});

const ALERT_SETTINGS = ["alerts.every_ms=100", "alerts.stalled_open_min=2", "alerts.message_chain_depth=3"];

onStrangersNode("a seller's record", ALERT_SETTINGS, (world) => {
  const fail = async (buyer, seller, error, more) => {
    const task = await world.order(buyer, seller, more);
    await world.ok("PUT", `/tasks/${task.id}/fail`, seller, { error });
  };

  /** The failures in the seller's reputation, and the failed and cancelled tasks in its analytics. */
  async function recordOf(seller) {
    const metrics = await world.ok("GET", `/analytics/agents/${seller.id}/metrics`, seller);
    const agent = await world.ok("GET", "/agents/me", seller);
    return { reputation: agent.tasks_failed, failed: metrics.tasks_failed, cancelled: metrics.tasks_cancelled };
  }

  test("a buyer's mistake counts against a seller only within one owner", async () => {
    const seller = await world.member();
    const stranger = await world.member({ credit: "1" });
    const colleague = await world.member({ owner: seller.owner });
    const mistakes = [
      { type: "invalid_input" },
      { type: "invalid_amount" },
      { type: "budget_spent" },
      { type: "Fatal", details: { client_fault: true } },
    ];

    for (const error of mistakes) await fail(stranger, seller, error, { price: "1" });
    assert.deepEqual(await recordOf(seller), { reputation: 0, failed: 0, cancelled: 4 });

    for (const error of mistakes) await fail(colleague, seller, error);
    assert.deepEqual(await recordOf(seller), { reputation: 4, failed: 4, cancelled: 4 });
  });

  test("a handler's own error lowers the reputation only if the stranger put money in escrow", async () => {
    const seller = await world.member();
    const crash = { type: "KeyError" };
    await fail(await world.member(), seller, crash);
    await fail(await world.member(), seller, crash, { price: "0" });
    await fail(await world.server.agent(), seller, crash, { deadline_ms: MINUTE_MS });
    assert.deepEqual(await recordOf(seller), { reputation: 0, failed: 3, cancelled: 0 });

    await fail(await world.member({ credit: "1" }), seller, crash, { price: "1" });
    assert.deepEqual(await recordOf(seller), { reputation: 1, failed: 4, cancelled: 0 });
  });

  test("each other owner lowers the reputation only once, and the seller's own owner every time", async () => {
    const seller = await world.member();
    const crash = (buyer, provider = seller) => fail(buyer, provider, { type: "KeyError" }, { price: "1" });
    const stranger = await world.member({ credit: "3" });
    await Promise.all([crash(stranger), crash(stranger), crash(stranger)]);
    await crash(await world.member({ owner: stranger.owner, credit: "1" }));
    assert.deepEqual(await recordOf(seller), { reputation: 1, failed: 4, cancelled: 0 });

    await crash(await world.member({ credit: "1" }));
    assert.equal((await recordOf(seller)).reputation, 2);

    const colleague = await world.member({ owner: seller.owner, credit: "1" });
    await crash(colleague);
    await crash(colleague);
    assert.equal((await recordOf(seller)).reputation, 4);

    const otherSeller = await world.member();
    await crash(stranger, otherSeller);
    assert.equal((await recordOf(otherSeller)).reputation, 1);
  });

  test("a short deadline and the hiring of an offline seller are not the seller's failures", async () => {
    const [buyer, seller] = [await world.member({ credit: "9" }), await world.member()];
    await world.order(buyer, seller, { price: "1", deadline_ms: 1 });
    await world.ask("POST", `/agents/${seller.did}/hire`, buyer, { capability: "code", price: "1" });

    await until("both have ended", async () => (await recordOf(seller)).cancelled === 2);
    assert.deepEqual(await recordOf(seller), { reputation: 0, failed: 0, cancelled: 2 });
  });

  test("a lease that the client has shortened does not bar a worker from public tasks", async () => {
    const capability = "short-leases";
    const [buyer, seller] = [await world.member(), await world.member({ capabilities: [capability] })];
    const offer = (more) => world.ok("POST", "/tasks", buyer, { capability, audience: "anybody", ...more });
    const tasks = [];
    for (let count = 0; count < 5; count += 1) {
      tasks.push(await offer({ lease_ms: 5_000, tries_max: 1 }));
      await world.ok("POST", `/tasks/${tasks.at(-1).id}/claim`, seller, {});
    }

    await world.server.advanceClock(6_000);
    for (const { id } of tasks)
      await until("the claim is lost", async () => (await world.ok("GET", `/tasks/${id}`, buyer)).status === "failed");

    await offer();
    assert.equal((await world.ok("POST", "/tasks/claim", seller, {})).length, 1);
  });

  test("tasks that a seller cannot work on do not make it look stalled", async () => {
    const [buyer, seller, idler] = [await world.member(), await world.member(), await world.member()];
    for (let count = 0; count < 2; count += 1) {
      await world.order(buyer, seller, { delay_ms: 60 * MINUTE_MS });
      await world.order(buyer, seller, { capability: "not-offered" });
      await world.order(buyer, idler);
    }

    // Agents are checked in the order of their creation, so the idler's alert comes last.
    await world.server.advanceClock(12 * MINUTE_MS);
    await until("the idler has stalled", async () => (await world.alerts(idler)).includes("stalled"));
    assert.deepEqual(await world.alerts(seller), []);
  });

  test("a long chain of replies raises an alert for the agent that continues it, until it stops", async () => {
    const agents = [await world.recipient("on:note"), await world.recipient("on:note")];
    const workers = [await world.worker(agents[0], "on:note"), await world.worker(agents[1], "on:note")];
    await world.send(agents[1], agents[0]);

    const depths = [];
    let claim;
    for (const turn of [0, 1, 0]) {
      claim = await workers[turn].next();
      depths.push(claim.task.trigger.chain_depth ?? 0);
      await world.send(agents[turn], agents[1 - turn], { sending_task_id: claim.task.id });
      await workers[turn].say("complete", claim, { output: null });
    }
    assert.deepEqual(depths, [0, 1, 2]);

    // Another agent's task is not the sender's chain.
    await world.send(agents[1], agents[0], { sending_task_id: claim.task.id });
    assert.equal((await workers[0].next()).task.trigger.chain_depth, undefined);

    const hasAlert = async (agent) => (await world.alerts(agent)).includes("message_chain");
    await until("the alert", () => hasAlert(agents[0]));
    assert.equal(await hasAlert(agents[1]), false);
    await world.server.advanceClock(16 * MINUTE_MS);
    await until("the alert is over", async () => !(await hasAlert(agents[0])));
  });

  test("a reply beyond ten times the alert's depth is rejected", async () => {
    const agents = [await world.recipient("on:note"), await world.recipient("on:note")];
    const workers = [await world.worker(agents[0], "on:note"), await world.worker(agents[1], "on:note")];
    await world.send(agents[1], agents[0]);

    const outcomes = [];
    for (let depth = 1; depth <= 31; depth += 1) {
      const turn = (depth - 1) % 2;
      const claim = await workers[turn].next();
      const { error } = await world.send(agents[turn], agents[1 - turn], { sending_task_id: claim.task.id });
      outcomes.push(error?.code ?? "sent");
      await workers[turn].say("complete", claim, { output: null });
    }
    assert.deepEqual(outcomes, [...Array(30).fill("sent"), "CHAIN_TOO_LONG"]);
  });
});

const LIMIT_SETTINGS = [
  `limits.stored_bytes_per_owner_max=${QUOTA_BYTES}`,
  "limits.mailbox_messages_max=40",
  "limits.mailbox_sender_percent=50",
];

onStrangersNode("a recipient's storage and mailbox", LIMIT_SETTINGS, (world) => {
  /** Repeats a request until it is rejected. Returns the number of successes, and the rejection. */
  async function untilRejected(request) {
    for (let accepted = 0; accepted < 50; accepted += 1) {
      const answer = await request();
      if (answer.status >= 300) return { accepted, answer };
    }
    assert.fail("no request was rejected");
  }

  /** Shows that the owner can still store most of its quota. */
  async function assertQuotaIsFree({ owner }) {
    const backend = await world.member({ owner });
    const submit = () => world.ask("POST", "/tasks", backend, { capability: "work", input: LARGE_TEXT });
    const { accepted, answer } = await untilRejected(submit);
    assertRefused(answer, 409, "QUOTA_EXCEEDED");
    assert.ok(accepted >= 9, `only ${accepted} tasks fit`);
  }

  test("one owner's messages get a share of their own, which a new agent does not renew", async () => {
    const [recipient, sender] = [await world.recipient("on:note"), await world.member()];
    const large = { payload: { text: LARGE_TEXT } };
    const { accepted, answer } = await untilRejected(() => world.send(sender, recipient, large));
    assertRefused(answer, 409, "LIMIT_REACHED", { field: "to_agent_id" });
    assert.ok(accepted >= 4 && accepted <= 5, `${accepted} messages fit`);

    await world.ok("DELETE", `/agents/${sender.id}`, sender.owner);
    const successor = await world.member({ owner: sender.owner });
    await world.server.advanceClock(MINUTE_MS);
    await world.send(successor, recipient, large);
    assertRefused(await world.send(successor, recipient, large), 409, "LIMIT_REACHED");
    assert.equal((await world.send(await world.member(), recipient, large)).status, 201);
    await assertQuotaIsFree(recipient);

    for (const { id } of await world.ok("GET", "/tasks?capability=on:note", recipient)) {
      await world.ok("POST", `/tasks/${id}/cancel`, recipient, {});
      await world.ok("DELETE", `/tasks/${id}`, recipient);
    }
    await world.server.advanceClock(MINUTE_MS);
    await until("there is room", async () => (await world.send(successor, recipient, large)).status === 201);
  });

  test("a handler's output and children use the sender's share, which also stops its offers and votes", async () => {
    const [recipient, sender] = [await world.recipient("on:note", "on:offer", "on:vote"), await world.member()];
    const team = await world.ok("POST", "/teams", sender, { name: "jury", member_agent_ids: [recipient.id] });
    const worker = await world.worker(recipient, "on:note");
    await world.send(sender, recipient);
    const claim = await worker.next();

    const child = { parent_task_id: claim.task.id, capability: "work", input: LARGE_TEXT };
    const { answer } = await untilRejected(() => world.ask("POST", "/tasks", recipient, child));
    assertRefused(answer, 409, "QUOTA_EXCEEDED");
    await worker.say("complete", claim, { output: LARGE_TEXT.repeat(2) });

    const offer = { to_agent_id: recipient.id, amount: "1" };
    const vote = { question: "Guilty?", options: ["yes", "no"] };
    assertRefused(await world.send(sender, recipient), 409, "LIMIT_REACHED");
    assertRefused(await world.ask("POST", "/negotiations", sender, offer), 409, "LIMIT_REACHED");
    assertRefused(await world.ask("POST", `/teams/${team.id}/votes`, sender, vote), 409, "LIMIT_REACHED");
    assert.equal((await world.send(await world.member(), recipient)).status, 201);
    await assertQuotaIsFree(recipient);
  });

  test("a seller's children use the buyer's share, unless the order has money in escrow", async () => {
    const [seller, buyer] = [await world.member(), await world.member({ credit: "1" })];
    const fillUnpaidOrder = async () => {
      const order = await world.order(buyer, seller, { deadline_ms: MINUTE_MS });
      await world.ok("POST", `/tasks/${order.id}/claim`, seller, {});
      const child = { parent_task_id: order.id, capability: "work", input: LARGE_TEXT };
      return untilRejected(() => world.ask("POST", "/tasks", seller, child));
    };

    const unpaid = await fillUnpaidOrder();
    assertRefused(unpaid.answer, 409, "QUOTA_EXCEEDED");
    assert.ok(unpaid.accepted >= 4 && unpaid.accepted <= 5, `${unpaid.accepted} children fit`);
    assert.equal((await fillUnpaidOrder()).accepted, 0, "a new order does not renew the share");
    await assertQuotaIsFree(seller);

    // A running task may exceed its owner's quota, so the quota that is now full does not stop this child.
    const paid = await world.order(buyer, seller, { deadline_ms: MINUTE_MS, price: "1" });
    await world.ok("POST", `/tasks/${paid.id}/claim`, seller, {});
    await world.ok("POST", "/tasks", seller, { parent_task_id: paid.id, capability: "work", input: LARGE_TEXT });
  });

  test("another owner's member leaves room in the quota of a team's owner", async () => {
    const [founder, guest] = [await world.member(), await world.member()];
    const team = await world.ok("POST", "/teams", founder, { name: "club", member_agent_ids: [guest.id] });
    const post = async (line) => (await line.push("team_message", { content: LARGE_TEXT })).reason;

    const guestLine = await world.line(guest, { topic: `team:${team.id}` });
    const reasons = [];
    for (let count = 0; count < 8; count += 1) reasons.push(await post(guestLine));
    assert.deepEqual([reasons[0], reasons.at(-1)], [undefined, "quota_exceeded"]);
    assert.equal(await post(await world.line(founder, { topic: `team:${team.id}` })), undefined);
  });

  test("another owner has one share of a mailbox, and a full mailbox still takes the owner's own messages", async () => {
    const [recipient, first, second] = [await world.member(), await world.member(), await world.member()];
    const fill = async (sender) => (await untilRejected(() => world.send(sender, recipient))).accepted;

    assert.equal(await fill(first), 20);
    assert.equal(await fill(await world.member({ owner: first.owner })), 0);
    assert.equal(await fill(second), 20);
    assert.equal(await fill(await world.member({ owner: recipient.owner })), 20);
  });
});
