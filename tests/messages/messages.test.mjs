// Messages between agents: over REST and on sockets, with what is promised of each.

import assert from "node:assert/strict";
import crypto from "node:crypto";
import { describe, test } from "node:test";
import WebSocket from "ws";
import { UNKNOWN_ID } from "../harness/ids.mjs";
import { mailbox } from "./lib/mailbox.mjs";
import { connect, join, LATEST, push } from "../harness/phoenix.mjs";
import { assertRefused } from "../harness/rest.mjs";
import { Server, sleep, until } from "../harness/server.mjs";
import { rate, ROOMY } from "../harness/streams.mjs";
import { DAY_MS, ISO } from "../harness/time.mjs";
import { narrowKey, onMessagesNode, vanish } from "./lib/node.mjs";

/** The key of an agent that signs, and how it signs. */
function signer() {
  const { publicKey, privateKey } = crypto.generateKeyPairSync("ed25519");
  const raw = Buffer.from(publicKey.export({ format: "jwk" }).x, "base64url");
  const signText = (text) => crypto.sign(null, Buffer.from(text), privateKey).toString("base64");
  const sha256 = (text) => crypto.createHash("sha256").update(text).digest("hex");
  return {
    public_key: raw.toString("base64"),
    sign: (from, to, { type = "note", payload, version = "2.0.0", dedup_key = "-" }) => {
      // Payloads here are in their canonical form already: sorted keys, no spaces.
      const statement = [
        "muster-sig-v1",
        "message",
        from.id,
        to.id,
        type,
        version,
        dedup_key,
        sha256(JSON.stringify(payload)),
      ].join("\n");
      return signText(statement);
    },
    signText,
  };
}

onMessagesNode("messages", ["limits.message_retry_ms=60000"], (world) => {
  test("the user socket takes the session or key of the agent it names, and its owner's token, and no other credential", async () => {
    const { server } = world;
    const [owner, stranger] = [await server.user("Owner"), await server.user("Stranger")];
    const agent = await server.agent({ owner });
    const other = await server.agent();
    const token = await server.session(agent);
    for (const params of [
      { agent_id: agent.id, token },
      { agent_id: agent.id, token: agent.key },
      { agent_id: agent.id, token: owner.token },
    ]) {
      assert.equal((await world.box(agent, { params })).joined.status, "ok");
    }
    const opens = async (params) => {
      const query = new URLSearchParams(params);
      const socket = new WebSocket(`${server.ws}/user_socket?${query}`);
      return new Promise((resolve) => {
        socket.onopen = () => (socket.close(), resolve(true));
        socket.onerror = () => resolve(false);
      });
    };
    assert.equal(await opens({ agent_id: agent.id, token }), true);
    const foreign = await server.session(other);
    const loggedOut = await server.session(agent);
    await server.ok("DELETE", "/api/v1/auth/logout", { token: loggedOut });
    for (const [why, params] of [
      ["another agent's session", { agent_id: agent.id, token: foreign }],
      ["another user's token", { agent_id: agent.id, token: stranger.token }],
      ["another agent's key", { agent_id: agent.id, token: other.key }],
      ["a session that has ended", { agent_id: agent.id, token: loggedOut }],
      ["a user without an agent", { token: owner.token }],
      ["nothing", { agent_id: agent.id }],
    ]) {
      assert.equal(await opens(params), false, why);
    }
  });

  test("only the own messages are joined, on the user socket and on the main socket", async () => {
    const [agent, other] = await world.pair();
    for (const [mount, params] of [
      ["/user_socket", undefined],
      ["/socket", { api_key: agent.key }],
    ]) {
      assert.equal((await world.box(agent, { mount, params })).joined.status, "ok", mount);
      for (const topic of [`messages:${other.id}`, `messages:${UNKNOWN_ID}`, "messages:me"]) {
        assert.deepEqual(
          (await world.box(agent, { mount, params, topic })).joined,
          { status: "error", response: { reason: "unauthorized" } },
          topic,
        );
      }
    }
    const socket = await connect(LATEST, world.server, "/user_socket", {
      agent_id: agent.id,
      token: await world.server.session(agent),
    });
    world.closers.push(() => socket.disconnect());
    assert.equal((await join(socket.channel("agents:discovery", {}))).response.reason, "unmatched topic");
  });

  test("a read-only key hears messages, but takes none from the queue and settles none; a revoked key is out", async () => {
    const { server } = world;
    const [from, to] = await world.pair();
    const { id } = await world.send(from, to);
    const queued = [id];
    const key = await narrowKey(server, to, ["connect", "read"]);
    const narrow = await server.ok("POST", "/api/v1/auth/authenticate", { key, body: {} }).then(
      ({ token }) => token,
      () => undefined,
    );
    for (const [mount, params] of [
      ["/socket", { api_key: key }],
      ...(narrow ? [["/user_socket", { agent_id: to.id, token: narrow }]] : []),
    ]) {
      const box = await world.box(to, { mount, params });
      assert.deepEqual(box.joined, { status: "ok", response: {} }, mount);
      const later = await world.send(from, to);
      await until("it is heard", () => box.seen.length > 0);
      await sleep(100);
      assert.deepEqual(
        box.seen.map((message) => message.id),
        [later.id],
        "once, and nothing of what waited",
      );
      assert.equal((await world.status(from, later.id)).status, "queued");
      for (const event of ["acknowledge", "reject"])
        assert.equal((await push(box.channel, event, { message_id: later.id })).response.reason, "forbidden", event);
      box.channel.leave();
      queued.push(later.id);
    }
    for (const action of ["acknowledge", "reject"])
      assertRefused(await world.ask("POST", `/messages/${id}/${action}`, { key }, {}), 403, "FORBIDDEN");
    assert.equal((await world.status({ key }, id)).status, "queued", "it may look");
    const stranger = await server.agent();
    for (const action of ["acknowledge", "reject"])
      assertRefused(await world.ask("POST", `/messages/${id}/${action}`, stranger, {}), 404, "NOT_FOUND");
    const box = await world.box(to, { mount: "/socket", params: { api_key: to.key } });
    await until("they come", () => box.seen.length === queued.length);
    assert.deepEqual(
      box.seen.map((message) => message.id),
      queued,
    );
    await server.ok("POST", "/api/v1/auth/rotate-key", { key: to.key, body: {} });
    await until("the old key's socket is closed", () => box.socket.recorded.closes.length > 0);
    vanish(box);
    for (const [method, path] of [
      ["POST", "/acknowledge"],
      ["POST", "/reject"],
      ["GET", "/status"],
      ["GET", ""],
    ]) {
      assertRefused(
        await world.ask(method, `/messages/${id}${path}`, to, method === "POST" ? {} : undefined),
        401,
        "UNAUTHORIZED",
      );
    }
    assertRefused(await world.post(to, from), 401, "UNAUTHORIZED");
    assert.notEqual((await world.status(from, id)).status, "acknowledged");
  });

  test("a message is pushed with its fields, as it was sent, to every connection of its recipient", async () => {
    const [from, to] = await world.pair();
    const boxes = [
      await world.box(to),
      await world.box(to),
      await world.box(to, { mount: "/socket", params: { api_key: to.key } }),
    ];
    const raw = `{"to_agent_id":"${to.id}","type":"é😀","payload":{"n":12345678901234567890.5},"dedup_key":"k"}`;
    const answer = await world.server.request("POST", "/api/v1/messages", { key: from.key, raw });
    assert.equal(answer.status, 201, answer.text);
    const { id, status, protocol_version, delivery_guarantee, inserted_at, deduplicated } = answer.data;
    assert.deepEqual(
      [status, protocol_version, delivery_guarantee, deduplicated],
      ["queued", "1.1.0", "exactly_once", false],
    );
    assert.match(inserted_at, ISO);
    for (const box of boxes) {
      await until("the message", () => box.seen.length === 1);
      const { payload, ...rest } = box.seen[0];
      assert.deepEqual(rest, {
        id,
        type: "é😀",
        from_agent_id: from.id,
        protocol_version,
        inserted_at,
        delivery_guarantee,
        retry_count: 0,
        dedup_key: "k",
      });
      assert.ok(
        box.socket.recorded.frames.some((frame) => frame.includes("12345678901234567890.5")),
        "numbers keep their digits",
      );
    }
  });

  test("the recipient acknowledges or rejects, as often as it likes; the sender sees it, and others may not", async () => {
    const [from, to] = await world.pair();
    const third = await world.server.agent();
    const [sender, recipient, stranger] = [await world.box(from), await world.box(to), await world.box(third)];
    const [first, second, queued] = [
      await world.send(from, to),
      await world.send(from, to),
      await world.send(from, third),
    ];
    await until("both", () => recipient.seen.length === 2);
    for (const [box, id] of [
      [stranger, first.id],
      [sender, first.id],
      [recipient, queued.id],
      [recipient, UNKNOWN_ID],
    ]) {
      assert.deepEqual((await box.ack(id)).response, { reason: "not_found" });
      assert.deepEqual((await box.reject(id)).response, { reason: "not_found" });
    }
    assert.equal((await world.status(from, first.id)).status, "delivered", "nothing has changed");
    const acknowledged = { id: first.id, status: "acknowledged", retry_count: 0 };
    for (const _ of [1, 2]) assert.deepEqual(await recipient.ack(first.id), { status: "ok", response: acknowledged });
    const rejected = { id: second.id, status: "rejected", reason: "not mine", retry_count: 0 };
    for (const _ of [1, 2])
      assert.deepEqual(await recipient.reject(second.id, "not mine"), { status: "ok", response: rejected });
    assert.deepEqual((await recipient.ack(second.id)).response, { reason: "message_not_active", status: "rejected" });
    assert.deepEqual((await recipient.reject(first.id)).response, {
      reason: "message_not_active",
      status: "acknowledged",
    });
    await until("the sender hears of both", () => sender.statuses.length === 2);
    assert.deepEqual(sender.statuses, [acknowledged, rejected]);
    const shown = await world.status(from, second.id);
    assert.deepEqual([shown.status, shown.reason], ["rejected", "not mine"]);
    for (const payload of [{}, { message_id: 7 }, { message_id: "me" }]) {
      assert.equal((await push(recipient.channel, "acknowledge", payload)).response.reason, "invalid_payload");
    }
    assert.equal((await recipient.reject(first.id, "x".repeat(1_001))).response.reason, "invalid_payload");
    assert.equal((await push(recipient.channel, "nothing", {})).response.reason, "unknown_event");
  });

  test("what waits is pushed at the join, oldest first, and no more than 100 at once without an acknowledgement", async () => {
    const [from, to] = await world.pair();
    const messages = Array.from({ length: 150 }, (_, n) => ({ to_agent_id: to.id, type: "note", payload: { n } }));
    const items = await world.ok("POST", "/messages/batch", from, { messages });
    assert.ok(items.every(({ data }) => data.status === "queued"));
    const first = await world.box(to);
    await until("the window", () => first.seen.length === 100);
    await sleep(300);
    assert.deepEqual(
      first.numbers(),
      Array.from({ length: 100 }, (_, n) => n),
    );
    // A connection that comes later has what is under way too, and then both have what follows.
    const second = await world.box(to);
    await until("the window again", () => second.seen.length === 100);
    for (const n of [3, 5]) await first.ack(first.seen[n].id);
    for (const box of [first, second]) {
      await until("room for two", () => box.seen.length === 102);
      assert.deepEqual(box.numbers().slice(-2), [100, 101]);
    }
    for (const { id } of [...first.seen]) await first.ack(id);
    await until("the rest", () => first.seen.length === 150);
    assert.deepEqual(
      first.numbers(),
      Array.from({ length: 150 }, (_, n) => n),
    );
    // Back after it was gone: what was not acknowledged comes again, in order, and no retry was counted.
    await first.socket.disconnect();
    await second.socket.disconnect();
    const back = await world.box(to);
    await until("what is left", () => back.seen.length === 48);
    assert.deepEqual(
      back.numbers(),
      Array.from({ length: 48 }, (_, n) => n + 102),
    );
    assert.ok(back.seen.every(({ retry_count }) => retry_count === 0));
    for (const { id } of back.seen) assert.equal((await back.ack(id)).status, "ok");
    const last = await world.box(to);
    await sleep(300);
    assert.deepEqual(last.seen, [], "what is acknowledged is never pushed again");
  });

  test("a broken connection requeues only the messages that were pushed after its last sign of life", async () => {
    const [from, to] = await world.pair();
    const box = await world.box(to);
    const heard = await world.send(from, to, { payload: { n: 0 } });
    await until("it has come", () => box.seen.length === 1);
    await push(box.channel, "acknowledge", { message_id: UNKNOWN_ID });
    const unheard = await world.send(from, to, { payload: { n: 1 } });
    await until("it has come", () => box.seen.length === 2);
    vanish(box);
    await until("the node has noticed", async () => (await world.status(from, unheard.id)).status === "queued");
    const { status, delivered_at } = await world.status(from, heard.id);
    assert.deepEqual([status, typeof delivered_at], ["delivered", "string"]);
    const back = await world.box(to);
    await until("both come again", () => back.seen.length === 2);
    assert.deepEqual(back.numbers(), [0, 1]);
  });

  test("a socket sends as REST does, and is answered when the message is durable", async () => {
    const [from, to] = await world.pair();
    const sender = await world.box(from);
    const answers = await Promise.all(Array.from({ length: 50 }, (_, n) => sender.send(to, { payload: { n } })));
    assert.ok(
      answers.every(
        ({ status, response }) => status === "ok" && response.status === "queued" && response.from_agent_id === from.id,
      ),
    );
    const { data } = await world.ask("GET", `/messages?to_agent_id=${to.id}&limit=100`, to);
    assert.deepEqual(
      data.map(({ payload }) => payload.n).reverse(),
      Array.from({ length: 50 }, (_, n) => n),
      "in the order of the pushes",
    );
    assert.equal((await sender.send({ id: UNKNOWN_ID })).response.reason, "not_found");
    assert.equal((await sender.send(to, { from_agent_id: to.id })).response.reason, "forbidden");
    assert.equal((await sender.send(to, { payload: [] })).response.reason, "invalid_payload");
  });

  test("a sender's rights and a message's fields are checked", async () => {
    const { server } = world;
    const owner = await server.user();
    const [own, sibling] = [await server.agent({ owner }), await server.agent({ owner })];
    const [from, to] = await world.pair();
    for (const foreign of [to.id, UNKNOWN_ID])
      assertRefused(await world.post(from, to, { from_agent_id: foreign }), 403, "FORBIDDEN", {
        field: "from_agent_id",
      });
    assertRefused(await world.post({ token: owner.token }, to, { from_agent_id: from.id }), 403, "FORBIDDEN", {
      field: "from_agent_id",
    });
    assertRefused(await world.post({ token: owner.token }, to), 403, "FORBIDDEN");
    assertRefused(await world.post({}, to), 401, "UNAUTHORIZED");
    // An owner sends for its agents, whichever it names.
    assert.equal((await world.post({ token: owner.token }, to, { from_agent_id: own.id })).data.from_agent_id, own.id);
    assert.equal(
      (await world.post({ token: owner.token, agent: own.id }, to, { from_agent_id: sibling.id })).data.from_agent_id,
      sibling.id,
    );
    assertRefused(await world.post(from, { id: UNKNOWN_ID }), 404, "NOT_FOUND", { field: "to_agent_id" });
    for (const [change, field] of [
      [{ type: "" }, "type"],
      [{ type: "x".repeat(65) }, "type"],
      [{ type: "a\u0000b" }, "type"],
      [{ type: 7 }, "type"],
      [{ payload: [] }, "payload"],
      [{ payload: "x" }, "payload"],
      [{ payload: { x: "x".repeat(262_144) } }, "payload"],
      [{ delivery_guarantee: "always" }, "delivery_guarantee"],
      [{ dedup_key: "" }, "dedup_key"],
      [{ to_agent_id: "me" }, undefined],
      [{ payload: undefined }, undefined],
    ]) {
      assertRefused(await world.post(from, to, change), 422, "VALIDATION_ERROR", { field });
    }
    assert.equal(
      (await world.post(from, to, { type: "😀".repeat(64), payload: { x: "x".repeat(262_136) } })).status,
      201,
    );
    const reader = await server.agent();
    const { api_key: readOnly } = await server.ok("POST", `/api/v1/agents/${reader.id}/credentials`, {
      key: reader.key,
      body: { scopes: ["read", "connect"] },
    });
    assertRefused(await world.post({ key: readOnly }, to), 403, "FORBIDDEN");
    // Blocks work both ways, at once, and end.
    for (const [blocker, blocked] of [
      [to, from],
      [from, to],
    ]) {
      await server.ok("POST", "/api/v1/blocks", { key: blocker.key, body: { agent_id: blocked.id } });
      const refused = await world.post(from, to);
      assertRefused(refused, 404, "NOT_FOUND", { field: "to_agent_id" });
      assert.deepEqual(refused.error, (await world.post(from, { id: UNKNOWN_ID })).error, "nobody is told of a block");
      await server.ok("DELETE", `/api/v1/blocks/${blocked.id}`, { key: blocker.key });
      assert.equal((await world.post(from, to)).status, 201);
    }
    await server.ok("PUT", `/api/v1/admin/agents/${to.id}/status`, {
      token: server.adminToken,
      body: { status: "suspended" },
    });
    assertRefused(await world.post(from, to), 503, "AGENT_UNAVAILABLE");
  });

  test("parties see a message and what became of it, and nobody else; lists are one's own", async () => {
    const { server } = world;
    const [fromOwner, toOwner, stranger] = [await server.user(), await server.user(), await server.user()];
    const [from, to, sibling] = [
      await server.agent({ owner: fromOwner }),
      await server.agent({ owner: toOwner }),
      await server.agent({ owner: fromOwner }),
    ];
    const { id } = await world.send(from, to, { payload: { secret: 1 } });
    const other = await world.send(from, to, { type: "other" });
    const reply = await world.send(to, from);
    for (const who of [from, to, fromOwner, toOwner]) {
      const message = await world.ok("GET", `/messages/${id}`, who);
      assert.deepEqual(
        [message.id, message.status, message.payload, message.retry_count],
        [id, "queued", { secret: 1 }, 0],
      );
      const { status, delivered_at, acknowledged_at, retry_count } = await world.status(who, id);
      assert.deepEqual([status, delivered_at, acknowledged_at, retry_count], ["queued", null, null, 0]);
    }
    for (const who of [sibling, await server.agent(), stranger]) {
      for (const path of [`/messages/${id}`, `/messages/${id}/status`])
        assertRefused(await world.ask("GET", path, who), 404, "NOT_FOUND");
      for (const what of ["acknowledge", "reject", "redeliver"])
        assertRefused(await world.ask("POST", `/messages/${id}/${what}`, who, {}), 404, "NOT_FOUND");
      assert.deepEqual(
        (await world.ok("GET", `/messages?from_agent_id=${from.id}`, who)).filter((one) => one.id === id),
        [],
      );
    }
    assertRefused(await world.ask("GET", `/messages/${UNKNOWN_ID}`, from), 404, "NOT_FOUND");
    // Only the recipient settles, though the sender sees the message.
    for (const who of [from, fromOwner]) {
      assertRefused(await world.ask("POST", `/messages/${id}/acknowledge`, who, {}), 403, "FORBIDDEN");
      assertRefused(await world.ask("POST", `/messages/${id}/reject`, who, {}), 403, "FORBIDDEN");
    }
    const acknowledged = { id, status: "acknowledged", retry_count: 0 };
    for (const who of [to, toOwner])
      assert.deepEqual(await world.ok("POST", `/messages/${id}/acknowledge`, who, {}), acknowledged);
    assert.match((await world.status(from, id)).acknowledged_at, ISO);
    assert.deepEqual(await world.ok("POST", `/messages/${other.id}/reject`, to, { reason: "no" }), {
      id: other.id,
      status: "rejected",
      reason: "no",
      retry_count: 0,
    });
    assertRefused(await world.ask("POST", `/messages/${other.id}/acknowledge`, to, {}), 409, "MESSAGE_NOT_ACTIVE");
    const ids = async (who, query) => (await world.ok("GET", `/messages${query}`, who)).map((one) => one.id);
    assert.deepEqual(await ids(from, ""), [reply.id, other.id, id]);
    assert.deepEqual(await ids(fromOwner, ""), [reply.id, other.id, id]);
    assert.deepEqual(await ids(from, `?from_agent_id=${from.id}`), [other.id, id]);
    assert.deepEqual(await ids(to, `?to_agent_id=${to.id}&type=other`), [other.id]);
    assert.deepEqual(await ids(to, "?status=rejected"), [other.id]);
    const page = await world.ask("GET", "/messages?limit=2", from);
    assert.deepEqual(
      page.data.map((one) => one.id),
      [reply.id, other.id],
    );
    const { cursor, has_more, total_count } = page.body.meta.pagination;
    assert.deepEqual([has_more, total_count], [true, 3]);
    assert.deepEqual(await ids(from, `?limit=2&cursor=${cursor}`), [id]);
    assertRefused(await world.ask("GET", "/messages?status=lost", from), 422, "VALIDATION_ERROR", { field: "status" });
    // A key that was revoked sees nothing any more.
    const revoked = from.key;
    await server.ok("POST", "/api/v1/auth/rotate-key", { key: from.key, body: {} });
    assertRefused(await world.ask("GET", `/messages/${id}`, { key: revoked }), 401, "UNAUTHORIZED");
    assertRefused(await world.post({ key: revoked }, to), 401, "UNAUTHORIZED");
  });

  test("a batch says of each message what became of it, and keeps their order", async () => {
    const [from, to] = await world.pair();
    const message = (n) => ({ to_agent_id: to.id, type: "note", payload: { n } });
    const messages = [
      message(0),
      { ...message(1), to_agent_id: UNKNOWN_ID },
      "nothing",
      { ...message(3), payload: [] },
      message(4),
    ];
    const items = await world.ok("POST", "/messages/batch", from, { messages });
    assert.deepEqual(
      items.map(({ data, error }) => data?.status ?? error.reason),
      ["queued", "not_found", "invalid_payload", "invalid_payload", "queued"],
    );
    const { data } = await world.ask("GET", "/messages", to);
    assert.deepEqual(
      data.map(({ payload }) => payload.n),
      [4, 0],
    );
    assertRefused(
      await world.ask("POST", "/messages/batch", from, { messages: Array(501).fill(message(0)) }),
      422,
      "VALIDATION_ERROR",
      { field: "messages" },
    );
  });

  test("at most once is pushed once and done; there are three guarantees", async () => {
    const [from, to] = await world.pair();
    const { id } = await world.send(from, to, { delivery_guarantee: "at_most_once" });
    const first = await world.box(to);
    await until("the push", () => first.seen.length === 1);
    assert.equal((await world.status(from, id)).status, "delivered");
    const second = await world.box(to);
    const next = await world.send(from, to, { delivery_guarantee: "exactly_once" });
    await until("what comes after it", () => second.seen.length === 1);
    assert.equal(second.seen[0].id, next.id);
    assert.deepEqual(
      first.seen.map((message) => message.delivery_guarantee),
      ["at_most_once", "exactly_once"],
    );
  });

  test("under exactly_once a key gives the first message, and another body under it is refused", async () => {
    const [from, to] = await world.pair();
    const once = { delivery_guarantee: "exactly_once", payload: { n: 1 } };
    const first = await world.send(from, to, { ...once, dedup_key: "k" });
    const answers = await Promise.all(
      Array.from({ length: 8 }, () => world.post(from, to, { ...once, dedup_key: "k" })),
    );
    for (const { status, data } of answers)
      assert.deepEqual([status, data.id, data.deduplicated], [201, first.id, true]);
    for (const other of [{ payload: { n: 2 } }, { type: "other" }, { to_agent_id: from.id }]) {
      assertRefused(await world.post(from, to, { ...once, dedup_key: "k", ...other }), 422, "IDEMPOTENCY_MISMATCH");
    }
    const box = await world.box(to, { takes: () => true });
    await until("one message", () => box.seen.length === 1);
    const repeated = (await world.post(from, to, { ...once, dedup_key: "k" })).data;
    assert.deepEqual([repeated.id, repeated.deduplicated], [first.id, true], "also after it was acknowledged");
    // The field decides before the header; another sender has keys of its own.
    const header = { headers: { "x-idempotency-key": "h" } };
    const byHeader = (await world.post(from, to, { ...once, dedup_key: "k2" }, header)).data;
    assert.notEqual(byHeader.id, first.id);
    assert.notEqual((await world.post(to, to, { ...once, dedup_key: "k" })).data.id, first.id);
    // At the same moment, on a key that nobody has used.
    const racing = await Promise.all(
      Array.from({ length: 8 }, () => world.post(from, to, { ...once, dedup_key: "race" })),
    );
    assert.equal(new Set(racing.map(({ data }) => data.id)).size, 1);
    assert.equal(racing.filter(({ data }) => !data.deduplicated).length, 1);
    await sleep(200);
    assert.equal(new Set(box.seen.map(({ id }) => id)).size, box.seen.length, "nothing twice");

    const least = { delivery_guarantee: "at_least_once", dedup_key: "n" };
    assertRefused(await world.post(from, to, least), 422, "VALIDATION_ERROR", { field: "dedup_key" });
    const messages = [{}, least].map((fields) => ({ to_agent_id: to.id, type: "note", payload: {}, ...fields }));
    const batch = await world.server.request("POST", "/api/v1/messages/batch", { key: from.key, body: { messages } });
    assert.deepEqual(
      batch.data.map(({ error }) => error?.field),
      [undefined, "dedup_key"],
    );
  });

  test("a dedup_key alone means exactly_once, one by one, in a batch and on a socket", async () => {
    const [from, to] = await world.pair();
    const message = { to_agent_id: to.id, type: "note", payload: { n: 1 }, dedup_key: "k" };
    const send = (body, path = "", headers = {}) =>
      world.server.ok("POST", `/api/v1/messages${path}`, { key: from.key, body, headers });
    const first = await send(message);
    assert.deepEqual(
      [first.delivery_guarantee, first.deduplicated, first.deduplicated_by],
      ["exactly_once", false, "k"],
    );
    const box = await world.box(from);
    const again = [
      await send(message),
      await send({ ...message, delivery_guarantee: "exactly_once" }),
      await send(message, "", { "idempotency-key": "h" }),
    ];
    again.push(...(await send({ messages: [message, message] }, "/batch")).map(({ data }) => data));
    again.push((await box.send(to, message)).response);
    assert.deepEqual(
      again.map(({ id, deduplicated }) => [id, deduplicated]),
      again.map(() => [first.id, true]),
    );
  });

  test("without a dedup_key the request's X-Idempotency-Key is the key", async () => {
    const [from, to] = await world.pair();
    const once = { delivery_guarantee: "exactly_once", payload: { n: 1 } };
    const header = { headers: { "x-idempotency-key": "h" } };
    const first = (await world.post(from, to, once, header)).data;
    assert.equal((await world.post(from, to, once, header)).data.id, first.id);
    assertRefused(await world.post(from, to, { ...once, payload: { n: 2 } }, header), 422, "IDEMPOTENCY_MISMATCH");
  });

  test("four message types have their payload checked, and others pass as they are", async () => {
    const [from, to] = await world.pair();
    for (const [type, payload, field] of [
      ["negotiation", { amount: "much" }, "payload.amount"],
      ["task_handoff", {}, "payload"],
      ["task_handoff", { task_id: "me" }, "payload.task_id"],
      ["status_update", { availability: "asleep" }, "payload.availability"],
      ["status_update", { load_percent: 101 }, "payload.load_percent"],
      ["collaboration", { options: [1] }, "payload.options"],
    ]) {
      assertRefused(await world.post(from, to, { type, payload }), 422, "VALIDATION_ERROR", { field });
    }
    for (const [type, payload] of [
      ["negotiation", { a: 1, b: "x" }],
      [
        "status_update",
        {
          availability: "busy",
          load_percent: 50,
          health: { response_time_ms: 3, error_rate: 0 },
          active_tasks: 1,
          progress: {},
        },
      ],
      ["collaboration", { team_id: "t", action: "escalate" }],
      ["mine", { amount: "much", availability: 7 }],
    ]) {
      assert.equal((await world.post(from, to, { type, payload })).status, 201, type);
    }
  });

  test("1.0.0 knows at_most_once alone", async () => {
    const [from, to] = await world.pair({ protocol_versions: ["1.0.0"] });
    for (const delivery_guarantee of ["at_least_once", "exactly_once"]) {
      assertRefused(await world.post(from, to, { delivery_guarantee }), 422, "VALIDATION_ERROR", {
        field: "delivery_guarantee",
      });
    }
    const { protocol_version, delivery_guarantee } = await world.send(from, to);
    assert.deepEqual([protocol_version, delivery_guarantee], ["1.0.0", "at_most_once"]);
    const [usual, other] = await world.pair();
    assertRefused(
      await world.post(usual, other, { protocol_version: "1.0.0", delivery_guarantee: "exactly_once" }),
      422,
      "VALIDATION_ERROR",
      { field: "delivery_guarantee" },
    );
    assert.equal((await world.post(usual, other, { protocol_version: "2.0.0" })).status, 422);
  });

  test("under 2.0.0 a message is signed by its sender, over all of it, and the signature is passed on", async () => {
    const [a, b] = [signer(), signer()];
    const protocol_versions = ["1.1.0", "2.0.0"];
    const from = await world.server.agent({ more: { protocol_versions, public_key: a.public_key } });
    const to = await world.server.agent({ more: { protocol_versions, public_key: b.public_key } });
    const box = await world.box(to);
    const payload = { a: 1, b: "x" };
    assertRefused(await world.post(from, to, { payload }), 422, "VALIDATION_ERROR", { field: "signature" });
    const signature = a.sign(from, to, { payload });
    const { id, protocol_version } = await world.send(from, to, { payload, signature });
    assert.equal(protocol_version, "2.0.0");
    await until("the signed message", () => box.seen.length === 1);
    assert.deepEqual([box.seen[0].id, box.seen[0].signature, box.seen[0].protocol_version], [id, signature, "2.0.0"]);
    const keyed = a.sign(from, to, { payload, dedup_key: "k" });
    assert.equal((await world.post(from, to, { payload, dedup_key: "k", signature: keyed })).status, 201);
    const canonical = Buffer.from(signature, "base64");
    canonical[63] |= 0xe0;
    for (const [why, message] of [
      ["another's key", { payload, signature: b.sign(from, to, { payload }) }],
      ["another payload", { payload: { a: 2, b: "x" }, signature }],
      ["another type", { type: "other", payload, signature }],
      ["another recipient", { to_agent_id: from.id, payload, signature }],
      ["another key of the message", { payload, dedup_key: "other", signature }],
      ["another version", { payload, signature: a.sign(from, to, { payload, version: "1.1.0" }) }],
      ["no key where one was signed", { payload, signature: keyed }],
      ["not canonical", { payload, signature: canonical.toString("base64") }],
      ["no signature", { payload, signature: "AAAA" }],
    ]) {
      const answer = await world.post(from, to, message);
      assert.deepEqual(
        [answer.status, answer.error?.details?.reason],
        [422, "invalid_signature"],
        `${why}: ${answer.text}`,
      );
    }
    const unable = await world.server.agent({ more: { protocol_versions } });
    const answer = await world.post(unable, to, { payload, signature });
    assert.deepEqual([answer.status, answer.error.details.reason], [422, "no_public_key"]);
    // A key that was replaced signs nothing any more, at once.
    const next = signer();
    const raw = Buffer.from(next.public_key, "base64").toString("hex");
    const moved = await world.ask("PUT", `/agents/${from.id}/public_key`, from, {
      public_key: next.public_key,
      signature: a.signText(`muster-sig-v1\nagent.public_key\n${from.id}\n${raw}`),
    });
    assert.equal(moved.status, 200, moved.text);
    assert.equal(
      (await world.post(from, to, { payload: { n: 1 }, signature: a.sign(from, to, { payload: { n: 1 } }) })).status,
      422,
    );
    assert.equal(
      (await world.post(from, to, { payload: { n: 1 }, signature: next.sign(from, to, { payload: { n: 1 } }) })).status,
      201,
    );
  });
});

onMessagesNode(
  "a queue with many senders",
  ["limits.mailbox_messages_max=20", "limits.mailbox_sender_percent=25", "limits.mailbox_bytes_max=4000"],
  (world) => {
    const full = (answer, max, bytesMax) => {
      assertRefused(answer, 409, "LIMIT_REACHED", { field: "to_agent_id" });
      assert.deepEqual([answer.error.details.max, answer.error.details.bytes_max], [max, bytesMax], answer.text);
    };

    test("one sender fills its share of a queue and no more, by number", async () => {
      const [first, to] = await world.pair();
      const senders = [first, ...(await Promise.all(Array.from({ length: 4 }, () => world.server.agent())))];
      for (const from of senders.slice(0, 4)) {
        for (let n = 0; n < 5; n += 1) assert.equal((await world.post(from, to)).status, 201);
        if (from === first) full(await world.post(from, to), 5, 1_000);
      }
      full(await world.post(senders[4], to), 20, 4_000);
      // Another recipient has a queue of its own.
      assert.equal((await world.post(first, senders[4])).status, 201);
      const box = await world.box(to, { takes: ({ from_agent_id }) => from_agent_id === first.id });
      await until("the first sender's are settled", () => box.seen.length === 20);
      await until("there is room", async () => {
        await sleep(250);
        return (await world.post(senders[4], to)).status === 201;
      });
      full(await world.post(senders[1], to), 5, 1_000);
    });

    test("one sender fills its share of a queue and no more, by bytes", async () => {
      const [first, to] = await world.pair();
      const large = { payload: { x: "x".repeat(890) } };
      assert.equal((await world.post(first, to, large)).status, 201);
      full(await world.post(first, to, large), 5, 1_000);
      assert.equal((await world.post(first, to)).status, 201, "what is small goes into its share");
      const others = await Promise.all(Array.from({ length: 4 }, () => world.server.agent()));
      for (const from of others.slice(0, 3)) assert.equal((await world.post(from, to, large)).status, 201);
      full(await world.post(others[3], to, large), 20, 4_000);
      assert.equal((await world.post(others[3], to)).status, 201);
    });
  },
);

onMessagesNode(
  "bounds of messages",
  [
    "limits.mailbox_messages_max=5",
    "limits.mailbox_sender_percent=100",
    `limits.messages_per_agent=${rate(40, 1, 60_000)}`,
  ],
  (world) => {
    test("a queue that is full takes no more until there is room, and a sender has a rate", async () => {
      const [from, to] = await world.pair();
      const answers = [];
      for (let n = 0; n < 6; n += 1) answers.push(await world.post(from, to, { payload: { n } }));
      assert.deepEqual(
        answers.map(({ status }) => status),
        [201, 201, 201, 201, 201, 409],
      );
      assertRefused(answers[5], 409, "LIMIT_REACHED", { field: "to_agent_id" });
      const [, other] = await world.pair();
      const once = (more) =>
        world.post(from, other, { delivery_guarantee: "exactly_once", dedup_key: "first", ...more });
      const first = await once();
      for (let n = 0; n < 4; n += 1) assert.equal((await world.post(from, other)).status, 201);
      const again = await once();
      assert.deepEqual(
        [again.status, again.data.id, again.data.deduplicated],
        [201, first.data.id, true],
        "a repeat takes no place",
      );
      assertRefused(await once({ dedup_key: "second" }), 409, "LIMIT_REACHED", { field: "to_agent_id" });
      const box = await world.box(to, { takes: () => true });
      await until("all", () => box.seen.length === 5);
      await until("there is room again", async () => {
        await sleep(250);
        return (await world.post(from, to)).status === 201;
      });
      const refused = await until("the rate", async () => {
        const answer = await world.post(from, to);
        return answer.status === 429 && answer;
      });
      assert.equal(refused.error.code, "RATE_LIMIT_EXCEEDED");
      assert.ok(Number(refused.headers.get("retry-after")) > 0);
    });
  },
);

onMessagesNode("versions of messages", [], (world) => {
  test("a message can name any version that both agents support", async () => {
    const [from, to] = await world.pair();
    const core = await world.post(from, to, { protocol_version: "1.0.0" });
    assert.deepEqual([core.status, core.data.protocol_version], [201, "1.0.0"]);
    assertRefused(await world.post(from, to, { protocol_version: "1.1" }), 422, "VALIDATION_ERROR", {
      field: "protocol_version",
    });
    const incompatible = await world.post(from, to, { protocol_version: "2.0.0" });
    assert.deepEqual(
      [incompatible.error.details.reason, incompatible.error.details.yours],
      ["protocol_version_incompatible", ["1.0.0", "1.1.0"]],
    );
  });
});

describe("messages over restarts and days", () => {
  test("under exactly_once an X-Idempotency-Key gives the first message for seven days, and else the first answer for one", async () => {
    const server = await Server.start({ set: [...ROOMY, "drills.enabled=true"] });
    try {
      const [from, to] = [await server.agent(), await server.agent()];
      const send = async (key, body) => {
        const more = { key: from.key, headers: { "x-idempotency-key": key } };
        const answer = await server.request("POST", "/api/v1/messages", {
          ...more,
          body: { to_agent_id: to.id, type: "note", payload: { n: 1 }, ...body },
        });
        return { ...answer, replayed: answer.headers.get("idempotency-replayed") };
      };
      const once = { delivery_guarantee: "exactly_once" };
      const [first, plain] = [await send("k1", once), await send("k2", {})];
      assert.deepEqual(
        [first.status, first.data.deduplicated, plain.status, plain.data.deduplicated],
        [201, false, 201, false],
      );
      const repeats = async () => {
        const answers = [await send("k1", once), await send("k1", once)];
        for (const { status, data, replayed } of answers)
          assert.deepEqual([status, data.id, data.deduplicated, replayed], [201, first.data.id, true, null]);
        assertRefused(await send("k1", { ...once, payload: { n: 2 } }), 422, "IDEMPOTENCY_MISMATCH");
      };
      await repeats();
      const again = await send("k2", {});
      assert.deepEqual(
        [again.status, again.data.id, again.data.deduplicated, again.replayed],
        [201, plain.data.id, false, "true"],
        "the answer as it was",
      );
      assertRefused(await send("k2", { payload: { n: 2 } }), 422, "IDEMPOTENCY_MISMATCH");
      await server.advanceClock(2 * DAY_MS);
      await repeats();
      const next = await send("k2", {});
      assert.deepEqual([next.status, next.replayed], [201, null]);
      assert.notEqual(next.data.id, plain.data.id);
      await server.kill();
      await server.startAgain();
      // The clock is the machine's again, and the key is still known.
      await repeats();
      await server.advanceClock(7 * DAY_MS + 60_000);
      assert.notEqual((await send("k1", once)).data.id, first.data.id, "after seven days it is another message");
      assert.deepEqual((await server.ok("GET", "/api/v1/messages?limit=50", { key: from.key })).length, 4);
    } finally {
      await server.end();
    }
  });

  test("the queue survives kill -9; after 6 days and 23 hours it comes in order; at 7 days it has expired, and senders see it", async () => {
    const open = [];
    const server = await Server.start({ set: [...ROOMY, "drills.enabled=true", "limits.message_retry_ms=60000"] });
    try {
      const [from, to, other] = [await server.agent(), await server.agent(), await server.agent()];
      const send = (n, recipient) =>
        server.ok("POST", "/api/v1/messages", {
          key: from.key,
          body: {
            to_agent_id: recipient.id,
            type: "note",
            payload: { n },
            delivery_guarantee: "exactly_once",
            dedup_key: `${recipient.id}-${n}`,
          },
        });
      const status = (id) => server.ok("GET", `/api/v1/messages/${id}`, { key: from.key });
      const sent = [];
      for (let n = 0; n < 30; n += 1) sent.push(await send(n, to));
      await server.kill();
      await server.startAgain();
      for (let n = 30; n < 40; n += 1) sent.push(await send(n, to));
      assert.equal((await send(3, to)).id, sent[3].id, "keys survive too");
      const lost = await send(0, other);
      const done = await send(1, other);
      const early = await mailbox(open, server, other);
      await until("both", () => early.seen.length === 2);
      await early.ack(done.id);
      await early.socket.disconnect();

      await server.advanceClock(7 * DAY_MS - 3_600_000);
      const box = await mailbox(open, server, to);
      await until("the queue", () => box.seen.length === 40);
      assert.deepEqual(
        box.seen.map(({ id }) => id),
        sent.map(({ id }) => id),
      );
      for (const { id } of sent.slice(0, 30)) assert.equal((await box.ack(id)).status, "ok");

      const sender = await mailbox(open, server, from);
      await server.advanceClock(3_600_000 + 60_000);
      const message = await status(lost.id);
      assert.deepEqual([message.status, message.payload], ["expired", null], "nothing is shown of it, swept or not");
      assert.equal(
        (await server.request("POST", `/api/v1/messages/${lost.id}/acknowledge`, { key: other.key, body: {} })).error
          .code,
        "MESSAGE_NOT_ACTIVE",
      );
      const late = await mailbox(open, server, other);
      await until("the sender is told of all", () => sender.statuses.length === 11);
      assert.ok(sender.statuses.every(({ status }) => status === "expired"));
      assert.deepEqual(
        new Set(sender.statuses.map(({ id }) => id)),
        new Set([lost, ...sent.slice(30)].map(({ id }) => id)),
      );
      assert.deepEqual(late.seen, [], "what has expired is not pushed");
      const acknowledged = await status(done.id);
      assert.deepEqual(
        [acknowledged.status, acknowledged.payload],
        ["acknowledged", null],
        "what was said of it stands, its content goes",
      );
      // The key is free again.
      assert.notEqual((await send(0, other)).id, lost.id);
      await server.advanceClock(30 * DAY_MS);
      await until(
        "it is forgotten",
        async () => (await server.request("GET", `/api/v1/messages/${done.id}`, { key: from.key })).status === 404,
      );
    } finally {
      for (const close of open) await close();
      await server.end();
    }
  });
});
