// What an agent hears on its own topic of the negotiations and payment channels that wait for its decision.

import assert from "node:assert/strict";
import { test } from "node:test";
import { assertSound, openChannel, signingAgent } from "../harness/money.mjs";
import { offer, signing } from "../harness/negotiations.mjs";
import { onNodeWith } from "../harness/node.mjs";
import { join } from "../harness/phoenix.mjs";
import { until } from "../harness/server.mjs";
import { cut, idIn } from "../harness/stored.mjs";
import { HOUR_MS } from "../harness/time.mjs";

const [STARTED, OFFERED, CLOSING] = ["negotiation_started", "payment_channel_offered", "payment_channel_closing"];

onNodeWith({ finalCheck: assertSound })("invitations", ["drills.enabled=true"], (world) => {
  const agents = async () => [await signingAgent(world.server, { credit: "100" }), await signing(world.server)];
  const negotiate = (from, to, more) =>
    world.ok("POST", "/negotiations", from, { to_agent_id: to.id, amount: "2", ...more });
  const offerChannel = (from, to) =>
    world.ok("POST", "/payment-channels", from, { counterparty_agent_id: to.id, deposit: "1" });

  /**
   * Joins the agent's topic, and returns a function that waits for an invitation and gives all of them so far. Pending channels
   * are replayed last, so waiting for one also shows what was not replayed.
   */
  async function listen(agent) {
    const socket = await world.connections.socket(world.server, "/socket/agent", agent.key);
    const topic = socket.channel(`agent:${agent.id}`, {});
    const heard = [];
    for (const event of [STARTED, OFFERED, CLOSING])
      topic.on(event, ({ session, channel }) =>
        heard.push([topic.isJoined() ? event : "before the reply", session ?? channel]),
      );
    assert.equal((await join(topic)).status, "ok");
    return async (last) => {
      await until("the invitation", () => heard.some(([, { id }]) => id === last.id));
      return heard;
    };
  }

  test("an agent hears of a channel at once, and at every join until it has answered", async () => {
    const [buyer, seller] = await agents();
    const live = await listen(seller);
    const first = await offerChannel(buyer, seller);
    for (const heard of [live, await listen(seller), await listen(seller)])
      assert.deepEqual(await heard(first), [[OFFERED, first]]);

    const [declined, waiting] = [await offerChannel(buyer, seller), await offerChannel(buyer, seller)];
    await world.ok("POST", `/payment-channels/${first.id}/accept`, seller, {});
    await world.ok("POST", `/payment-channels/${declined.id}/cancel`, seller, {});
    const again = await listen(seller);
    await again(waiting);
    const last = await offerChannel(buyer, seller);
    assert.deepEqual(await again(last), [
      [OFFERED, waiting],
      [OFFERED, last],
    ]);
  });

  test("a join replays the unanswered negotiations in either role, and no others", async () => {
    const [other, agent] = await agents();
    const asProvider = await negotiate(other, agent);
    const asClient = await negotiate(other, agent, { task_id: (await world.server.task(agent, other)).id });
    const [countered, rejected] = [await negotiate(other, agent), await negotiate(other, agent)];
    await world.ok("POST", `/negotiations/${countered.id}/counter`, agent, offer(countered.id, agent, 1, "4"));
    await world.ok("POST", `/negotiations/${rejected.id}/reject`, other, {});
    await negotiate(agent, other);
    await negotiate(other, await signing(world.server));
    const last = await offerChannel(other, agent);
    const heard = await listen(agent);
    assert.deepEqual(await heard(last), [
      [STARTED, asProvider],
      [STARTED, asClient],
      [OFFERED, last],
    ]);
  });

  for (const [closer, told] of ["ab", "ba"]) {
    test(`only side ${told} hears that side ${closer} is closing a channel alone`, async () => {
      const pair = await openChannel(world.server);
      const live = await listen(pair[told]);
      const side = await pair.joinAs(world.connections, pair[closer]);
      await side.ask("close", { ...pair.closing("10", "10", 0), [`signature_${told}`]: undefined });
      for (const heard of [live, await listen(pair[told])])
        assert.deepEqual(await heard(pair), [[CLOSING, await pair.show()]]);
      const last = await offerChannel(pair[told], pair[closer]);
      const heard = await listen(pair[closer]);
      assert.deepEqual(await heard(last), [[OFFERED, last]]);
    });
  }

  test("invitations that are made during a join arrive exactly once", async () => {
    const [buyer, seller] = await agents();
    const last = await offerChannel(buyer, seller);
    const [opened, joins] = [[], []];
    for (let round = 0; round < 20; round += 1) {
      if (round % 4 === 0) joins.push(listen(seller));
      opened.push(await negotiate(buyer, seller));
    }
    for (const heard of await Promise.all(joins)) {
      for (const negotiation of opened) await heard(negotiation);
      assert.equal((await heard(last)).length, opened.length + 1);
    }
  });

  test("a join gets at most 100 negotiations, and none that have expired", async () => {
    const [buyer, seller] = await agents();
    for (let count = 0; count < 101; count += 1) await negotiate(buyer, seller);
    for (const expected of [100, 0]) {
      const last = await offerChannel(buyer, seller);
      const heard = await listen(seller);
      assert.equal((await heard(last)).filter(([event]) => event === STARTED).length, expected);
      await world.server.advanceClock(HOUR_MS);
    }
  });

  test("one sender's offers do not hide an earlier offer of another", async () => {
    const [flooder, seller] = await agents();
    const earlier = await negotiate(await signing(world.server), seller);
    for (let count = 0; count < 100; count += 1) await negotiate(flooder, seller);
    const last = await offerChannel(flooder, seller);
    const heard = await listen(seller);
    assert.ok((await heard(last)).some(([, { id }]) => id === earlier.id));
  });

  test("a damaged record does not hold back the other invitations", async () => {
    const [buyer, seller] = await agents();
    await cut(world.server, "negotiations", "offers", `id = ${idIn(world.server, await negotiate(buyer, seller))}`);
    const last = await offerChannel(buyer, seller);
    const heard = await listen(seller);
    assert.deepEqual(await heard(last), [[OFFERED, last]]);
  });
});
