// The channels at /v1 over a bare WebSocket and by REST: every frame, error and close code, keys and tokens.

import assert from "node:assert/strict";
import { after, before, describe, test } from "node:test";
import jwt from "jsonwebtoken";
import { App, Peer, ids } from "../harness/realtime.mjs";
import { PATIENCE_MS, Server, until } from "../harness/server.mjs";

describe("/v1", () => {
  let server;
  let app;
  const open = [];
  before(async () => {
    server = await Server.start();
    app = await App.make(server);
  });
  after(async () => {
    for (const peer of open) peer.socket.terminate();
    await server.end();
  });

  const peer = async (name, claims, of = app) => {
    const connected = await of.peer(name, claims);
    open.push(connected);
    return connected;
  };
  const connect = (query, options) => {
    const connecting = new Peer(`${server.ws}/v1${query}`, options);
    open.push(connecting);
    return connecting;
  };

  test("the welcome has the token's peer id and metadata", async () => {
    const metadata = { iceServers: [{ urls: "turn:turn.example", credential: "é" }], n: 1.5 };
    const { welcome } = await peer("agent-1", { metadata, peerMetadata: { role: "planner" } });
    assert.deepEqual(
      { ...welcome, expiresAt: 0, serverTime: 0 },
      { type: "welcome", peerId: "agent-1", expiresAt: 0, serverTime: 0, maxMessageSize: 65_536, metadata },
    );
    assert.ok(Math.abs(welcome.serverTime - Date.now() / 1000) < 60);
    assert.ok(Number.isInteger(welcome.expiresAt));
  });

  test("a publishable key connects from its allowed origins only", async () => {
    const key = await app.makeKey({
      type: "publishable",
      channel_patterns: ["lobby/*"],
      actions: ["publish", "subscribe", "presence"],
      allowed_origins: ["https://app.example/"],
    });
    assert.equal(key.secret, undefined);
    const page = connect(`?key=${key.id}`, { headers: { origin: "https://app.example" } });
    const { peerId, expiresAt } = await page.next("welcome");
    assert.match(peerId, /^[0-9a-f-]{36}$/);
    assert.equal(expiresAt, null);
    assert.deepEqual((await page.join("lobby/1")).joined, []);
    assert.equal((await page.ask({ type: "subscribe", channel: "other" })).code, "channel_not_authorized");
    assert.equal((await page.ask({ type: "send", to: "agent-1", data: 1 })).code, "action_not_permitted");
    const other = connect(`?key=${key.id}`, { headers: { origin: "https://evil.example" } });
    assert.equal((await other.closed).code, 4001);
  });

  test("every invalid credential is closed with 4001 and the same reason", async () => {
    const stranger = await App.make(server);
    const revoked = await app.makeKey({ type: "secret" });
    await app.revoke(revoked);
    const now = Math.floor(Date.now() / 1000);
    const good = app.token("x");
    const [header, payload, signature] = good.split(".");
    const part = (value) => Buffer.from(JSON.stringify(value)).toString("base64url");
    const claims = JSON.parse(Buffer.from(payload, "base64url"));
    const reasons = new Set();
    for (const [what, query] of Object.entries({
      nothing: "",
      empty: "?token=",
      text: "?token=x",
      "an unknown key": "?key=pk_live_00000000000000000000000000000000",
      "a secret": `?key=${encodeURIComponent(app.key.bearer)}`,
      "an agent's key": `?token=${(await server.agent()).key}`,
      "another app's secret": `?token=${app.token("x", {}, { id: app.key.id, secret: stranger.key.secret })}`,
      "a revoked key": `?token=${app.token("x", {}, revoked)}`,
      "another payload": `?token=${header}.${part({ ...claims, sub: "y" })}.${signature}`,
      "no algorithm": `?token=${part({ alg: "none", typ: "JWT", kid: app.key.id })}.${payload}.`,
      "another algorithm": `?token=${jwt.sign(claims, app.key.secret, { algorithm: "HS512", keyid: app.key.id })}`,
      "no end": `?token=${app.token("x", { exp: undefined })}`,
      "an end too far": `?token=${app.token("x", { exp: now + 90_000 })}`,
      "not yet": `?token=${app.token("x", { nbf: now + 600 })}`,
      "no peer": `?token=${app.token("")}`,
      "too much said": `?token=${app.token("x", { peerMetadata: { x: "y".repeat(4_100) } })}`,
    })) {
      const { code, reason } = await connect(query).closed;
      assert.equal(code, 4001, what);
      reasons.add(reason);
    }
    assert.equal(reasons.size, 1, [...reasons].join());
    assert.equal((await connect(`?token=${app.token("x", { exp: now - 1 })}`).closed).code, 4002);
    // Copied with what stands around it in a file.
    await connect(`?token=${encodeURIComponent(`"${good}"\r\n`)}`).next("welcome");
  });

  test("a token reaches no further than its key", async () => {
    const key = await app.makeKey({
      type: "secret",
      channel_patterns: ["room/*", "news"],
      actions: ["subscribe", "publish"],
    });
    const as = (claims) => connect(`?token=${app.token("x", claims, key)}`);
    for (const channels of [["**"], ["other/1"]]) assert.equal((await as({ channels }).closed).code, 4003, channels);
    const narrow = as({ channels: ["room/1", "other/1"], permissions: ["subscribe", "send"] });
    await narrow.next("welcome");
    for (const [frame, code] of [
      [{ type: "subscribe", channel: "room/1" }, undefined],
      [{ type: "subscribe", channel: "room/2" }, "channel_not_authorized"],
      [{ type: "subscribe", channel: "other/1" }, "channel_not_authorized"],
      [{ type: "publish", channel: "room/1", data: 1 }, "action_not_permitted"],
      [{ type: "send", to: "x", data: 1 }, "action_not_permitted"],
    ]) {
      assert.equal((await narrow.ask(frame)).code, code, JSON.stringify(frame));
    }
    const whole = as({ channels: undefined, permissions: undefined });
    await whole.next("welcome");
    assert.equal((await whole.ask({ type: "publish", channel: "room/7", data: 1 })).type, "ack");
    assert.equal((await whole.ask({ type: "publish", channel: "room/7/8", data: 1 })).code, "channel_not_authorized");
  });

  test("a subscriber gets the present peers, and they get its join and leave", async () => {
    const [a, b] = [await peer("a", { peerMetadata: { role: "planner" } }), await peer("b")];
    assert.deepEqual(await a.join("room"), { type: "presence", channel: "room", joined: [], left: [] });
    assert.deepEqual((await b.join("room")).joined, [{ peerId: "a", metadata: { role: "planner" } }]);
    assert.deepEqual(await a.next("presence"), {
      type: "presence",
      channel: "room",
      joined: [{ peerId: "b" }],
      left: [],
    });
    // A second connection of the same peer is no news, and neither is its end.
    const again = await peer("b");
    assert.deepEqual(ids((await again.join("room")).joined), ["a"]);
    await again.close();
    // To subscribe again changes nothing for the others.
    assert.deepEqual(ids((await b.join("room")).joined), ["a"]);
    await b.close();
    assert.deepEqual(await a.next("presence"), {
      type: "presence",
      channel: "room",
      joined: [],
      left: [{ peerId: "b" }],
    });
    assert.deepEqual(a.frames, []);
  });

  test("everybody but the connection that published gets a message, in order", async () => {
    const [from, tab, to] = [await peer("p", { peerMetadata: { n: 1 } }), await peer("p"), await peer("q")];
    const channel = "workflows/run-xyz/subtasks";
    await from.join(channel);
    await tab.join(channel);
    await to.join(channel, { includeSenderMetadata: true });
    const all = [{ idx: 0 }, null, "é\u2028😀", [1.5]].map((data) => JSON.stringify(data));
    all.push("12345678901234567890.10");
    for (const data of all) from.write(`{"type":"publish","channel":"${channel}","data":${data}}`);
    assert.equal((await from.ask({ type: "publish", channel, data: "last" })).type, "ack");
    for (const data of all.slice(0, 3)) {
      assert.deepEqual(await to.next("message"), {
        type: "message",
        channel,
        from: "p",
        fromMetadata: { n: 1 },
        data: JSON.parse(data),
      });
      assert.deepEqual(await tab.next("message"), { type: "message", channel, from: "p", data: JSON.parse(data) });
    }
    assert.equal((await to.next(({ data }) => data === "last")).from, "p");
    assert.ok(!from.frames.some(({ type }) => type === "message"));
    // Without a subscription, too.
    const outside = await peer("outside");
    outside.write({ type: "publish", channel, data: 7 });
    assert.equal((await to.next("message")).data, 7);
    assert.equal((await to.ask({ type: "unsubscribe", channel })).type, "ack");
    outside.write({ type: "publish", channel, data: 8 });
    assert.equal((await tab.next(({ data }) => data === 8)).from, "outside");
    assert.ok(!to.frames.some(({ data }) => data === 8));
  });

  test("every connection of a peer gets what is sent to it", async () => {
    const [agent, user, phone] = [
      await peer("agent-r", { peerMetadata: { model: "m" } }),
      await peer("u"),
      await peer("u"),
    ];
    assert.equal((await agent.ask({ type: "send", to: "u", data: { kind: "tool-start" } })).type, "ack");
    for (const device of [user, phone]) {
      assert.deepEqual(await device.next("direct"), {
        type: "direct",
        from: "agent-r",
        fromMetadata: { model: "m" },
        data: { kind: "tool-start" },
        requestId: "r1",
      });
    }
    assert.equal((await agent.ask({ type: "send", to: "nobody", data: 1 })).code, "peer_not_found");
    await phone.close();
    await user.close();
    await until(
      "the user is gone",
      async () => (await agent.ask({ type: "send", to: "u", data: 1 })).code === "peer_not_found",
    );
  });

  test("each mistake has its code, and the connection goes on", async () => {
    const one = await peer("m");
    for (const [frame, code] of [
      ["no JSON", "malformed_message"],
      [{}, "malformed_message"],
      [{ type: "presence" }, "unknown_type"],
      [{ type: "subscribe" }, "invalid_channel"],
      [{ type: "subscribe", channel: "a\nb" }, "invalid_channel"],
      [{ type: "subscribe", channel: "x".repeat(257) }, "invalid_channel"],
      [{ type: "subscribe", channel: "_Metered/x" }, "channel_reserved"],
      [{ type: "publish", channel: "a" }, "missing_data"],
      [{ type: "send", to: "", data: 1 }, "invalid_peer_id"],
      [{ type: "publish", channel: "a", data: "x".repeat(65_536) }, "data_too_large"],
    ]) {
      one.write(frame);
      const error = await one.next("error");
      assert.deepEqual([error.code, typeof error.message], [code, "string"], JSON.stringify(frame).slice(0, 100));
    }
    one.write({ type: "ping" });
    assert.deepEqual(await one.next("pong"), { type: "pong" });
    // Names a request, and nothing more: the same again is done again.
    for (let n = 0; n < 2; n += 1) {
      one.write({ type: "publish", channel: "a", data: 1, requestId: "tool-x-start" });
      assert.deepEqual(await one.next("ack"), { type: "ack", requestId: "tool-x-start" });
    }
    // Data of as many bytes as may be, written as some clients write it.
    one.write(`{"type":"publish","channel":"a","requestId":"r","data":"${"\\u00e9".repeat(32_767)}"}`);
    assert.equal((await one.next((frame) => frame.requestId === "r")).type, "ack");
    one.write("x".repeat(300_000));
    assert.equal((await one.closed).code, 1009);
  });

  test("a connection may have 100 channels, and a burst of 200 frames", async () => {
    const one = await peer("many");
    for (let n = 0; n < 100; n += 1) one.write({ type: "subscribe", channel: `c/${n}`, requestId: `${n}` });
    await until("all are answered", () => one.frames.filter(({ type }) => type === "ack").length === 100);
    assert.equal((await one.ask({ type: "subscribe", channel: "c/100" })).code, "channel_limit_exceeded");
    await one.ask({ type: "unsubscribe", channel: "c/7" });
    assert.equal((await one.ask({ type: "subscribe", channel: "c/100" })).type, "ack");
    const begun = performance.now();
    const fast = await peer("fast");
    const pongs = () => fast.frames.filter(({ type }) => type === "pong").length;
    for (let n = 0; n < 190; n += 1) fast.write({ type: "ping" });
    await until("all are answered", () => pongs() === 190);
    for (let n = 0; n < 2_000; n += 1) fast.write({ type: "ping" });
    assert.equal((await fast.closed).code, 4011);
    // One more frame is allowed every 10 ms.
    assert.ok(pongs() <= 200 + (performance.now() - begun) / 10, `${pongs()} frames were answered`);
  });

  test("repeated subscribes in one burst leave a peer subscribed, under a name of 256 characters", async () => {
    const [twice, other] = [await peer("twice"), await peer("other")];
    const channel = "部".repeat(256);
    for (const frame of [
      { type: "subscribe" },
      { type: "subscribe" },
      { type: "unsubscribe" },
      { type: "subscribe" },
      { type: "subscribe" },
    ])
      twice.write({ ...frame, channel });
    assert.deepEqual(
      ids((await other.join(channel)).joined).filter((id) => id !== "twice"),
      [],
    );
    await until("it hears", async () => {
      await other.ask({ type: "publish", channel, data: 1 });
      return twice.frames.some(({ type }) => type === "message");
    });
    await until("each knows the other", () =>
      twice.frames.some(({ type, joined }) => type === "presence" && joined[0]?.peerId === "other"),
    );
    assert.deepEqual(ids((await app.call("GET", `/channels/${encodeURIComponent(channel)}/peers`)).body.peers), [
      "other",
      "twice",
    ]);
    const page = (await app.call("GET", `/channels/${encodeURIComponent(channel)}/peers?after=other`)).body;
    assert.deepEqual([ids(page.peers), page.next], [["twice"], undefined]);
    assert.equal((await app.call("POST", "/tokens", { peerId: "x", channels: [channel] })).status, 200);
  });

  test("direct messages arrive in order, also while their recipient subscribes", async () => {
    const [from, to] = [await peer("from"), await peer("to")];
    for (let n = 0; n < 20; n += 1) {
      to.write({ type: "subscribe", channel: `while/${n}` });
      from.write({ type: "send", to: "to", data: [n, "x".repeat(n % 3 === 0 ? 60_000 : 10)] });
    }
    await until("all have come", () => to.frames.filter(({ type }) => type === "direct").length === 20);
    assert.deepEqual(
      to.frames.filter(({ type }) => type === "direct").map(({ data }) => data[0]),
      Array.from({ length: 20 }, (_, n) => n),
    );
  });

  test("a pattern hears all its channels, each message once", async () => {
    const [listener, speaker] = [await peer("l"), await peer("s")];
    assert.equal((await listener.ask({ type: "subscribe", channel: "fleet/*/telemetry" })).type, "ack");
    assert.equal((await listener.ask({ type: "subscribe", channel: "fleet/**" })).type, "ack");
    await listener.join("fleet/2/telemetry");
    for (const channel of ["fleet/1/telemetry", "fleet/2/telemetry", "other/1", "fleet/3"])
      await speaker.ask({ type: "publish", channel, data: channel });
    const heard = () => listener.frames.filter(({ type }) => type === "message");
    await until("all are heard", () => heard().length >= 3);
    await listener.drained();
    assert.deepEqual(
      heard()
        .map(({ channel, data }) => (assert.equal(channel, data), channel))
        .sort(),
      ["fleet/1/telemetry", "fleet/2/telemetry", "fleet/3"],
    );
    const narrow = await peer("n", { channels: ["fleet/*"] });
    assert.equal((await narrow.ask({ type: "subscribe", channel: "fleet/**" })).code, "channel_not_authorized");
    assert.equal((await narrow.ask({ type: "subscribe", channel: "fleet/a*" })).type, "ack");
  });

  test("a backend publishes, sees who is there, and disconnects", async () => {
    const [one, tab] = [await peer("rest-1"), await peer("rest-1", { peerMetadata: { n: 1 } })];
    const channel = "workflows/7/subtasks";
    await one.join(channel);
    await tab.join(channel);
    const path = `/channels/${encodeURIComponent(channel)}`;
    assert.deepEqual(
      await app
        .call("POST", `${path}/publish`, { data: { kind: "new-subtask" }, from: "orchestrator" })
        .then(({ status, body }) => [status, body]),
      [200, { channel, delivered: 2 }],
    );
    assert.deepEqual(await one.next("message"), {
      type: "message",
      channel,
      from: "orchestrator",
      data: { kind: "new-subtask" },
    });
    // The secret alone does, and slashes as they are.
    assert.equal(
      (await app.call("POST", `/channels/${channel}/publish`, { data: null }, { bearer: app.key.secret })).status,
      200,
    );
    assert.deepEqual(await one.next("message"), { type: "message", channel, from: "server", data: null });
    assert.deepEqual((await app.call("GET", `${path}/peers`)).body, {
      channel,
      peers: [{ peerId: "rest-1", metadata: { n: 1 } }],
    });
    assert.deepEqual((await app.call("DELETE", "/peers/rest-1")).body, { peerId: "rest-1", closed: 2 });
    assert.equal((await one.closed).code, 4020);
    assert.deepEqual((await app.call("DELETE", "/peers/rest-1")).body, { peerId: "rest-1", closed: 0 });
    for (const [method, where, body, status, error] of [
      ["POST", `${path}/publish`, {}, 400, "missing_data"],
      ["POST", `${path}/publish`, "{", 400, "invalid_request"],
      ["POST", `${path}/publish`, { data: 1, from: "a\n" }, 400, "invalid_peer_id"],
      ["POST", `${path}/publish`, { data: "x".repeat(66_000) }, 413, "data_too_large"],
      ["POST", "/channels/_system%2Fx/publish", { data: 1 }, 403, "channel_reserved"],
      ["POST", "/tokens", {}, 400, "invalid_request"],
      ["GET", "/nothing", undefined, 404, "not_found"],
    ]) {
      const answer = await app.call(method, where, body);
      assert.deepEqual(
        [answer.status, answer.body.error, typeof answer.body.message],
        [status, error, "string"],
        where,
      );
    }
    const answers = [];
    for (const bearer of ["x", app.key.id, `${app.key.id}:x`, `${app.key.id}:${"sk_secret_"}${"0".repeat(75)}`]) {
      const { status, body } = await app.call("GET", "/usage", undefined, { bearer });
      assert.equal(status, 401, bearer);
      answers.push(JSON.stringify(body));
    }
    assert.equal(new Set(answers).size, 1);
  });

  test("POST /tokens signs a token, whose connections end with its key", async () => {
    const key = await app.makeKey({ type: "secret", channel_patterns: ["jobs/*"] });
    const asked = Math.floor(Date.now() / 1_000);
    const made = await app.call(
      "POST",
      "/tokens",
      {
        peerId: "w",
        channels: ["jobs/1"],
        permissions: ["subscribe"],
        expiresInSec: 60,
        metadata: { a: 1 },
        peerMetadata: { b: 2 },
      },
      { key },
    );
    assert.equal(made.status, 200);
    const issued = made.body.expiresAt - 60;
    assert.ok(asked <= issued && issued <= Date.now() / 1_000, `${issued}`);
    const worker = connect(`?token=${made.body.token}`);
    assert.deepEqual((await worker.next("welcome")).metadata, { a: 1 });
    assert.equal((await worker.ask({ type: "subscribe", channel: "jobs/1" })).type, "ack");
    for (const body of [
      { peerId: "w", channels: ["other"] },
      { peerId: "w", expiresInSec: 0 },
      { peerId: "w", expiresInSec: 86_401 },
      { peerId: "w", metadata: 1 },
    ]) {
      assert.equal((await app.call("POST", "/tokens", body, { key })).status, 400, JSON.stringify(body));
    }
    await app.revoke(key);
    assert.equal((await worker.closed).code, 4001);
    assert.equal((await app.call("GET", "/usage", undefined, { key })).status, 401);
  });

  test("a connection is closed with 4002 shortly before its token expires", async (t) => {
    const own = await Server.start({ set: ["drills.enabled=true"] });
    t.after(() => own.end());
    const { token, expiresAt } = (await (await App.make(own)).call("POST", "/tokens", { peerId: "w" })).body;
    const brief = new Peer(`${own.ws}/v1?token=${token}`);
    await brief.next("welcome");
    let code;
    brief.closed.then((close) => (code = close.code));
    // The clock is set back again and again, so it stays short of the expiry.
    const holdClock = async () => {
      const { now } = await own.advanceClock(0);
      await own.advanceClock(expiresAt * 1_000 - 240 - Date.parse(now));
      return code;
    };
    assert.equal(await until("the close", holdClock, PATIENCE_MS, 20), 4002);
  });

  test("apps share no channels, peers or keys", async () => {
    const other = await App.make(server);
    const [mine, theirs] = [await peer("same"), await peer("same", {}, other)];
    await mine.join("room-x");
    assert.deepEqual((await theirs.join("room-x")).joined, []);
    await theirs.ask({ type: "publish", channel: "room-x", data: 1 });
    assert.equal(
      (await (await peer("only-theirs", {}, other)).ask({ type: "send", to: "mine-only", data: 1 })).code,
      "peer_not_found",
    );
    assert.deepEqual((await other.call("DELETE", "/peers/same")).body.closed, 1);
    assert.equal((await theirs.closed).code, 4020);
    mine.write({ type: "ping" });
    await mine.next("pong");
    assert.deepEqual(
      mine.frames.filter(({ type }) => type === "message"),
      [],
    );
    for (const [method, path] of [
      ["GET", ""],
      ["DELETE", ""],
      ["GET", "/keys"],
      ["DELETE", `/keys/${app.key.id}`],
    ]) {
      assert.equal(
        (await server.request(method, `/api/v1/apps/${app.id}${path}`, { token: other.owner.token })).status,
        404,
        method + path,
      );
    }
  });

  test("an app's limits are enforced, and its usage is reported", async () => {
    const small = await App.make(server, {
      limits: { connections_max: 2, messages_per_month_max: 3, messages_per_second: 5 },
    });
    const [one, two] = [await peer("1", {}, small), await peer("2", {}, small)];
    assert.equal((await connect(`?token=${small.token("3")}`).closed).code, 4010);
    for (let n = 0; n < 3; n += 1)
      assert.equal((await one.ask({ type: "publish", channel: "c", data: n })).type, "ack");
    assert.equal((await one.ask({ type: "publish", channel: "c", data: 3 })).code, "over_message_quota");
    assert.equal((await small.call("POST", "/channels/c/publish", { data: 4 })).body.error, "over_message_quota");
    const { body } = await small.call("GET", "/usage");
    assert.deepEqual([body.appId, body.concurrentNow, body.peakConcurrent, body.messagesUsed], [small.id, 2, 2, 3]);
    assert.deepEqual([body.plan.maxConcurrentConnections, body.plan.maxMessagesPerPeriod], [2, 3]);
    const [from, to] = [new Date(body.periodStartUnix * 1000), new Date(body.periodEndUnix * 1000)];
    assert.deepEqual(
      [from.getUTCDate(), to.getUTCDate(), (to.getUTCMonth() - from.getUTCMonth() + 12) % 12],
      [1, 1, 1],
    );
    const change = (limits) =>
      server.ok("PATCH", `/api/v1/apps/${small.id}`, { token: small.owner.token, body: { limits } });
    assert.deepEqual((await change({ messages_per_month_max: null })).limits, {
      connections_max: 2,
      messages_per_month_max: null,
      messages_per_second: 5,
    });
    for (let n = 0; n < 100; n += 1) two.write({ type: "ping" });
    assert.equal((await two.closed).code, 4011);
  });

  test("keys are listed without their secrets, and deleting an app ends them", async () => {
    const short = await App.make(server);
    const keys = await server.ok("GET", `/api/v1/apps/${short.id}/keys`, { token: short.owner.token });
    assert.deepEqual(
      keys.map(({ id, type, secret }) => [id, type, secret]),
      [[short.key.id, "secret", undefined]],
    );
    const one = await peer("1", {}, short);
    await server.ok("PATCH", `/api/v1/apps/${short.id}`, { token: short.owner.token, body: { name: "Renamed" } });
    assert.deepEqual(
      (await server.ok("GET", "/api/v1/apps", { token: short.owner.token })).map(({ name }) => name),
      ["Renamed"],
    );
    await server.ok("DELETE", `/api/v1/apps/${short.id}`, { token: short.owner.token });
    assert.equal((await one.closed).code, 4001);
    assert.equal((await short.call("GET", "/usage")).status, 401);
    for (const body of [
      { type: "secret", channel_patterns: [] },
      { type: "secret", channel_patterns: [""] },
      { type: "secret", allowed_origins: ["app.example"] },
      { type: "publishable" },
      { type: "publishable", channel_patterns: ["lobby/*"] },
      { type: "publishable", actions: ["subscribe"] },
      { type: "other" },
      {},
    ]) {
      assert.equal(
        (await server.request("POST", `/api/v1/apps/${app.id}/keys`, { token: app.owner.token, body })).status,
        422,
        JSON.stringify(body),
      );
    }
    assert.equal(
      (await server.request("POST", "/api/v1/apps", { key: (await server.agent()).key, body: { name: "x" } })).status,
      403,
    );
  });

  test("a silent peer stays connected if it answers pings", async () => {
    const own = await Server.start({ set: ["limits.socket_idle_timeout_ms=3000"] });
    try {
      const of = await App.make(own);
      const quiet = await of.peer("quiet");
      const deaf = new Peer(`${own.ws}/v1?token=${of.token("deaf")}`, { autoPong: false });
      assert.equal((await deaf.closed).code, 1002);
      // The quiet peer is the older one, so its idle time is over too.
      quiet.write({ type: "ping" });
      await quiet.next("pong");
      await quiet.close();
    } finally {
      await own.end();
    }
  });

  test("a stopping node sends going_away, and stores its usage counts", async () => {
    const own = await Server.start();
    try {
      const last = await App.make(own);
      const one = await last.peer("1");
      await one.ask({ type: "publish", channel: "c", data: 1 });
      const stopped = own.stop();
      assert.deepEqual(await one.next("going_away"), { type: "going_away", retryAfterMs: 1000 });
      assert.equal((await one.closed).code, 1001);
      await stopped;
      await own.startAgain();
      assert.equal((await last.call("GET", "/usage")).body.messagesUsed, 1);
      await (await last.peer("1")).close();
    } finally {
      await own.end();
    }
  });
});
