// How every library negotiates and votes. fleet-cases.mjs describes the instructions.

import assert from "node:assert/strict";
import { UNKNOWN_ID } from "../../harness/ids.mjs";
import { until } from "../../harness/server.mjs";
import { doing, parked, PLAN, resultOf, trying } from "./market.mjs";

const WRITE = { task: "write", price: "4", floor: "2.50" };
const HOUR_S = 3_600;
const OPEN_VOTES_MAX = 20;

const negotiate = ({ id }, offer, limit, capability = "write") => ["negotiate", id, { offer, limit, capability }];
const vote = (team, question, seconds = HOUR_S) => ["vote", team, question, ["yes", "no"], seconds];

/** The status of a member's newest negotiation, followed by its offers. */
async function latestNegotiation(member) {
  const all = await member.get("/negotiations");
  const [{ status, offers }] = all.sort((a, b) => b.created_at.localeCompare(a.created_at));
  return [status, ...offers.map(({ amount }) => amount)];
}

export const DEAL_CASES = {
  async "a deal lies between floor and limit and is the price paid, or there is no deal"(market) {
    const [buyer, seller] = await Promise.all([
      market.serving(PLAN),
      market.serving(WRITE, { task: "film", price: "3" }),
    ]);
    for (const [offer, limit, amount, offers] of [
      ["4", undefined, "4", ["4"]],
      ["2", "2.5", "2.5", ["2", "4", "1"]],
    ]) {
      const [deal] = await buyer.run(negotiate(seller, offer, limit));
      assert.deepEqual([deal.provider_agent_id, deal.capability, deal.amount], [seller.id, "write", amount]);
      assert.equal((await buyer.get(`/agreements/${deal.agreement_id}`)).amount, amount);
      assert.deepEqual(await latestNegotiation(buyer), ["accepted", ...offers]);
    }

    const refusals = await buyer.run(
      trying(negotiate({ id: UNKNOWN_ID }, "1")),
      trying(negotiate(seller, "2.5", "2.9", "film")),
      trying(negotiate(seller, "2", "2.499999")),
    );
    for (const refusal of refusals) assert.equal(refusal.no_deal, true, JSON.stringify(refusal));
    const offers = ["2", "4", "0.999998", "4.000002", "0.999996", "4.000004"];
    assert.deepEqual(await latestNegotiation(buyer), ["rejected", ...offers]);

    const hire = (limit) => [["call", negotiate(seller, "2", limit), doing(["facts"])]];
    const [hired] = await buyer.run(["all", hire("2.750001"), hire("3.5")]);
    const seen = hired.flatMap(({ client, price }) => [client, price]);
    assert.deepEqual(seen, [buyer.id, "2.750001", buyer.id, "3"]);
    assert.deepEqual([...(await buyer.money()), ...(await seller.money())], ["14.249999", "0", "25.750001", "0"]);
  },

  async "a deal is recognised as any library's JSON, and takes no other agreement"(market) {
    const [buyer, seller] = await Promise.all([market.serving(PLAN), market.serving(WRITE)]);
    const [snake, { agreement_id, provider_agent_id, ...rest }] = await buyer.run(
      negotiate(seller, "4"),
      negotiate(seller, "4"),
    );
    const camel = { agreementId: agreement_id, providerAgentId: provider_agent_id, ...rest };
    const hire = (deal, options = {}) => ["call", deal, doing(["facts"]), options];
    const [conflict] = await buyer.run(trying(hire(snake, { agreement_id })));
    assert.match(conflict.error, /differs from the id in the deal/);
    for (const { price } of await buyer.run(hire(snake), hire(camel, { agreement_id }))) assert.equal(price, "4");
  },

  async "an offer handler accepts, counters or rejects, and no deal is not retried"(market) {
    const answers = { 5: [["value", true]], 2: [["value", "6"]], 1: [["value", false]], 3.5: [["value", true]] };
    const [buyer, seller] = await Promise.all([
      market.serving(PLAN),
      market.serving({ task: "paint" }, { on: "offer", script: [["pick", "price", answers]] }),
    ]);
    const withPainter = (offer, limit) => ["negotiate", ["discover", "paint", {}], { offer, limit }];
    const [atOnce, haggled] = await buyer.run(withPainter("5"), withPainter("2", "3.5"));
    assert.deepEqual([atOnce.amount, haggled.amount, haggled.capability], ["5", "3.5", "paint"]);
    assert.deepEqual(await latestNegotiation(seller), ["accepted", "2", "6", "1"]);
    const refused = await buyer.submit(withPainter("1", "9"));
    await assert.rejects(resultOf(refused), { name: "TaskFailed" });
    assert.deepEqual(await latestNegotiation(seller), ["rejected", "1"]);
    assert.ok((await refused.get()).tries <= 1);

    const program = seller.start({ handlers: [WRITE, { on: "offer", script: [] }] });
    await program.says(/gets no offers for 'write'/);
  },

  async "a negotiation waits for an offline seller, outlasts a crash, ends with its task and reopens in a retry"(
    market,
  ) {
    const [buyer, seller] = await Promise.all([market.serving(PLAN), market.serving(WRITE)]);
    await seller.process.kill();
    const submit = async () => {
      const task = await buyer.submit(negotiate(seller, "2", "3"));
      await parked(task);
      return task;
    };
    const cancelled = await submit();
    await cancelled.cancel();
    await buyer.sees("/negotiations", ([{ status }]) => status === "rejected");
    const tasks = [await submit(), await cancelled.retry()];
    await buyer.process.kill();
    await Promise.all([buyer.worker(PLAN), seller.worker(WRITE)]);
    for (const task of tasks) assert.equal((await resultOf(task)).amount, "3");
    for (const [status, count] of Object.entries({ accepted: 2, rejected: 1, open: 0 }))
      assert.equal((await buyer.get(`/negotiations?status=${status}`)).length, count, status);
  },

  async "a seller does not start with a signing key that is not its agent's"(market) {
    const seller = await market.member();
    await seller.registerKey();
    const program = seller.start({ handlers: [WRITE] }, { MUSTER_SIGNING_KEY: "01".repeat(32) });
    await program.says(/public key/i);
    assert.notEqual(await program.ended, 0);
  },

  async "a vote closes once all have voted, has no winner on a tie, ends with its task and reopens in a retry"(market) {
    const ballots = { "Ship?": [["facts"], ["value", "yes"]], "Lunch?": [] };
    const [chair, voter, manual] = await Promise.all([
      market.serving(PLAN),
      market.serving({ on: "vote", script: [["pick", "text", ballots]] }),
      market.member(),
    ]);
    const [team] = await chair.commands(
      ["team", "desk", [voter.id, manual.id]],
      ...["twin", "twin"].map((name) => ["team", name, [manual.id]]),
    );
    const openVote = async () =>
      (await chair.sees(`/teams/${team}`, ({ votes }) => votes.length === 1 && votes[0].ballots === 1)).votes[0];
    const cast = async (option) =>
      manual.ok("POST", `/teams/${team}/votes/${(await openVote()).vote_id}/ballot`, { option });

    const cancelled = await chair.submit(vote("desk", "Ship?"));
    await Promise.all([parked(cancelled), openVote()]);
    await cancelled.cancel();
    await chair.sees(`/teams/${team}`, ({ votes }) => votes.length === 0);
    const retry = await cancelled.retry();
    await cast("yes");
    assert.equal(await resultOf(retry), "yes");
    const { text, options, sender } = voter.process.lines[0].note;
    assert.deepEqual([text, options, sender], ["Ship?", ["yes", "no"], chair.id]);

    const [[tie, unanswered, ambiguous, unknown]] = await Promise.all([
      chair.run(
        vote(team, "Ship?"),
        trying(vote(team, "Lunch?", 1)),
        trying(vote("twin", "?")),
        trying(vote("nobody", "?")),
      ),
      cast("no"),
    ]);
    assert.equal(tie, null);
    assert.match(unanswered.error, /could have changed the outcome/);
    assert.match(ambiguous.error, /twin/);
    assert.match(unknown.error, /nobody/);
  },

  async "a vote waits until its team has room for it, and an abstention closes it"(market) {
    const ballots = { "Lunch?": [], "Ship?": [["receive", "never"]] };
    const [chair, voter] = await Promise.all([
      market.serving(PLAN),
      market.serving({ on: "vote", script: [["pick", "text", ballots]] }),
    ]);
    const { id: team } = await chair.ok("POST", "/teams", { name: "desk", members: [voter.id] });
    for (let count = 1; count < OPEN_VOTES_MAX; count += 1) {
      await chair.ok("POST", `/teams/${team}/votes`, { question: "Lunch?", options: ["yes", "no"] });
    }
    const last = await chair.submit(vote(team, "Ship?"));
    await chair.sees(`/teams/${team}`, ({ votes }) => votes.length === OPEN_VOTES_MAX);

    const waiting = await chair.submit(vote(team, "Lunch?"));
    await until("the step waits", async () => /team_open_votes_max/.test(JSON.stringify(await waiting.steps())));
    await last.cancel();
    assert.equal(await resultOf(waiting), null);
  },

  async "a stranger's team is found only by its id, and a late ballot is logged"(market) {
    const script = [
      ["gate", "ballot"],
      ["value", "yes"],
    ];
    const [chair, stranger] = await Promise.all([market.serving(PLAN), market.serving({ on: "vote", script })]);
    const team = await stranger.ok("POST", "/teams", { name: "desk", members: [chair.id] });
    const byName = await chair.submit(vote("desk", "Ship?"));
    await assert.rejects(byName.result(), /not in a team named 'desk' that its owner has created/);

    const task = await chair.submit(vote(team.id, "Ship?"));
    await parked(task);
    await stranger.sees("/tasks", (tasks) => tasks.some(({ status }) => status === "in_progress"));

    await task.cancel();
    await stranger.sees("/teams", ([{ votes }]) => votes.length === 0);
    await market.openGate("ballot");
    await stranger.process.says(/this ballot does not count/);
  },

  async "a vote fails at once without the deciding ballot of a member whose handler has failed"(market) {
    const [chair, voter, broken] = await Promise.all([
      market.serving(PLAN),
      market.serving({ on: "vote", script: [["value", "yes"]] }),
      market.serving({ on: "vote", script: [["fatal", "no opinion"]] }),
    ]);
    const { id: team } = await chair.ok("POST", "/teams", { name: "desk", members: [voter.id, broken.id] });
    const task = await chair.submit(vote(team, "Ship?"));
    await assert.rejects(task.result(), { code: "vote_incomplete", message: /'yes': 1, 'no': 0/ });
  },
};
