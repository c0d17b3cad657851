// Messages that are not acknowledged: retries, dead letters, and recipients that have gone.

import assert from "node:assert/strict";
import { test } from "node:test";
import { assertRefused } from "../harness/rest.mjs";
import { sleep, until } from "../harness/server.mjs";
import { ALIVE, fallSilent, narrowKey, onMessagesNode, vanish } from "./lib/node.mjs";

onMessagesNode("messages that are not acknowledged", ["limits.message_retry_ms=100"], (world) => {
  test("an unacknowledged message is pushed five more times, later and later, then it is a dead letter and its sender is told", async () => {
    const [from, to] = await world.pair();
    const [sender, box] = [await world.box(from), await world.box(to, ALIVE)];
    const at = [];
    box.channel.on("new_message", () => at.push(performance.now()));
    const begun = performance.now();
    const { id } = await world.send(from, to);
    await until("all pushes", () => box.of(id).length === 6);
    assert.deepEqual(
      box.of(id).map(({ retry_count }) => retry_count),
      [0, 1, 2, 3, 4, 5],
    );
    // Counted from the sending, since a push that arrives late shortens the pause after it.
    for (const [n, sumOfDelays] of [100, 300, 700, 1_500, 3_100].entries()) {
      assert.ok(at[n + 1] - begun >= sumOfDelays * 0.8 - 10, `retry ${n + 1} after ${at[n + 1] - begun} ms`);
    }
    await until("the sender is told", () => sender.statuses.length === 1);
    assert.deepEqual(sender.statuses, [{ id, status: "failed", retry_count: 5 }]);
    assert.equal((await world.status(from, id)).status, "failed");
    await sleep(500);
    assert.equal(box.of(id).length, 6, "and no more");

    // Dead letters are listed to both parties and nobody else, and either queues it again.
    for (const who of [from, to])
      assert.deepEqual(
        (await world.ok("GET", "/messages/dead-letters", who)).map((one) => one.id),
        [id],
      );
    const stranger = await world.server.agent();
    assert.deepEqual(await world.ok("GET", "/messages/dead-letters", stranger), []);
    assertRefused(await world.ask("POST", `/messages/${id}/redeliver`, stranger, {}), 404, "NOT_FOUND");
    const revoked = await world.server.agent();
    const readOnly = await narrowKey(world.server, to, ["connect", "read"]);
    assertRefused(await world.ask("POST", `/messages/${id}/redeliver`, { key: readOnly }, {}), 403, "FORBIDDEN");
    await world.server.ok("POST", "/api/v1/auth/rotate-key", { key: revoked.key, body: {} });
    assertRefused(await world.ask("POST", `/messages/${id}/redeliver`, revoked, {}), 401, "UNAUTHORIZED");
    const queued = await world.ok("POST", `/messages/${id}/redeliver`, to, {});
    assert.deepEqual([queued.status, queued.retry_count], ["queued", 0]);
    assertRefused(await world.ask("POST", `/messages/${id}/redeliver`, from, {}), 409, "MESSAGE_NOT_ACTIVE");
    await until("it comes again", () => box.of(id).length >= 7);
    assert.equal(box.of(id)[6].retry_count, 0);
    assert.equal((await box.ack(id)).response.status, "acknowledged");
    assert.deepEqual(await world.ok("GET", "/messages/dead-letters", from), []);
  });

  test("a dead letter is queued again only if it could be sent, and once however many ask", async () => {
    const { server } = world;
    const [from, to] = await world.pair();
    const box = await world.box(to, ALIVE);
    const { id } = await world.send(from, to);
    await until("it is given up", async () => (await world.status(from, id)).status === "failed");
    const pushed = box.of(id).length;
    const redeliver = (who) => world.ask("POST", `/messages/${id}/redeliver`, who, {});
    for (const [blocker, blocked] of [
      [to, from],
      [from, to],
    ]) {
      await server.ok("POST", "/api/v1/blocks", { key: blocker.key, body: { agent_id: blocked.id } });
      for (const who of [from, to]) assertRefused(await redeliver(who), 404, "NOT_FOUND", { field: "to_agent_id" });
      await server.ok("DELETE", `/api/v1/blocks/${blocked.id}`, { key: blocker.key });
    }
    const status = (agent, status) =>
      server.ok("PUT", `/api/v1/admin/agents/${agent.id}/status`, { token: server.adminToken, body: { status } });
    await status(from, "banned");
    assertRefused(await redeliver(to), 503, "AGENT_UNAVAILABLE");
    await status(from, "active");
    assert.deepEqual([(await world.status(to, id)).status, box.of(id).length], ["failed", pushed]);
    const answers = await Promise.all(Array.from({ length: 12 }, (_, n) => redeliver(n % 2 ? from : to)));
    for (const answer of answers) {
      // Whoever asks once it is queued again is told that, as ever.
      assert.ok(answer.status === 200 || answer.error.code === "MESSAGE_NOT_ACTIVE", answer.text);
    }
    assert.ok(answers.some(({ status }) => status === 200));
    await until("it comes again", () => box.of(id).length > pushed);
    await box.ack(id);
    const again = box
      .of(id)
      .slice(pushed)
      .map(({ retry_count }) => retry_count);
    assert.deepEqual(
      again,
      again.map((_, n) => n),
      "each push once, from the first on",
    );
  });

  test("what is acknowledged between two retries is never pushed again", async () => {
    const [from, to] = await world.pair();
    const box = await world.box(to);
    const sent = await Promise.all(Array.from({ length: 40 }, (_, n) => world.send(from, to, { payload: { n } })));
    const after = new Map();
    for (const [n, { id }] of sent.entries()) {
      await until("a push", () => box.of(id).length > n % 3);
      await box.ack(id);
      after.set(id, box.of(id).length);
    }
    await sleep(800);
    for (const [id, count] of after)
      assert.equal(box.of(id).length, count, "a push after the answer to its acknowledgement");
  });
});

onMessagesNode("a recipient that has left", ["limits.message_retry_ms=1000"], (world) => {
  test("while nobody is there no retry is counted, and delivery begins again on return", async () => {
    const [from, to] = await world.pair();
    const first = await world.box(to);
    const { id } = await world.send(from, to);
    await until("a retry", () => first.seen.length >= 2);
    await first.socket.disconnect();
    const isOnline = async () => (await world.ok("GET", `/agents/${to.id}`, from)).online;
    await until("the node knows that it is gone", async () => !(await isOnline()));
    const gone = await world.status(from, id);
    // The second retry would have come by then.
    await sleep(2_500);
    const now = await world.status(from, id);
    assert.deepEqual([now.retry_count, now.status], [gone.retry_count, "delivered"], "retries while nobody was there");
    const back = await world.box(to);
    await until("it comes again", () => back.seen.length >= 1);
    assert.equal(back.seen[0].retry_count, now.retry_count);
    await back.ack(id);
  });
});

onMessagesNode("recipients that fall silent", ["limits.message_retry_ms=40"], (world) => {
  /** As long as all pushes and the wait for an acknowledgement take, and more. */
  const GIVEN_UP_MS = 47 * 40 * 1.2 + 300;

  test("a silent recipient's messages do not fail, and are requeued as new when its connection ends", async () => {
    const [from, to] = await world.pair();
    const sender = await world.box(from, ALIVE);
    const box = await world.box(to);
    const first = await world.send(from, to, { payload: { n: 0 } });
    await until("it has come", () => box.seen.length > 0);
    fallSilent(box);
    const second = await world.send(from, to, { payload: { n: 1 } });
    await until(
      "it was pushed as often as may be",
      async () => (await world.status(from, second.id)).retry_count === 5,
    );
    await sleep(GIVEN_UP_MS);
    for (const { id } of [first, second])
      assert.equal((await world.status(from, id)).status, "delivered", "nobody knows yet that it is gone");
    assert.deepEqual([await world.ok("GET", "/messages/dead-letters", to), sender.statuses], [[], []]);
    vanish(box);
    for (const { id } of [first, second]) {
      const status = await until("it is queued again", async () => {
        const now = await world.status(from, id);
        return now.status === "queued" && now;
      });
      assert.deepEqual([status.retry_count, status.delivered_at], [0, null]);
    }
    const back = await world.box(to);
    await until("both come again", () => back.seen.length >= 2);
    assert.deepEqual(
      back.seen.slice(0, 2).map(({ id, retry_count }) => [id, retry_count]),
      [
        [first.id, 0],
        [second.id, 0],
      ],
    );
    for (const { id } of [first, second]) await back.ack(id);
    assert.deepEqual(
      (await world.ok("GET", "/messages?status=acknowledged", from)).map(({ id }) => id),
      [second.id, first.id],
    );
  });

  test("a recipient that returns before the node noticed its absence has time to acknowledge", async () => {
    const [from, to] = await world.pair();
    const box = await world.box(to);
    fallSilent(box);
    const { id } = await world.send(from, to);
    await until("it was pushed as often as may be", async () => (await world.status(from, id)).retry_count === 5);
    await sleep(GIVEN_UP_MS);
    const back = await world.box(to);
    await until("it comes again", () => back.seen.length > 0);
    assert.equal((await world.status(from, id)).status, "delivered", "not given up because they have come");
    await back.ack(id);
    assert.equal((await world.status(from, id)).status, "acknowledged");
    vanish(box);
  });

  test("a recipient that is alive and never acknowledges is given up on after five retries", async () => {
    const [from, to] = await world.pair();
    const box = await world.box(to, ALIVE);
    const { id } = await world.send(from, to);
    const status = await until("it is given up", async () => {
      const now = await world.status(from, id);
      return now.status === "failed" && now;
    });
    assert.deepEqual([status.retry_count, box.of(id).map(({ retry_count }) => retry_count)], [5, [0, 1, 2, 3, 4, 5]]);
    // One that has failed stays so when its recipient goes.
    vanish(box);
    await sleep(200);
    assert.equal((await world.status(from, id)).status, "failed");
  });
});
