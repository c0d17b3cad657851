// The long-poll transport, request by request.

import assert from "node:assert/strict";
import { before, describe, test } from "node:test";
import { Bare, Line } from "../harness/bare.mjs";
import { trackServers } from "../harness/cleanup.mjs";
import { Poller } from "../harness/longpoll.mjs";
import { PATIENCE_MS, sleep, until } from "../harness/server.mjs";
import { metric, range, ROOMY } from "../harness/streams.mjs";
import { took } from "../harness/time.mjs";
import { within } from "../harness/wire.mjs";
import { AGENT, alive, heartbeat, LONG, refs } from "./lib/polling.mjs";

const WINDOW_MS = 2_000;
const WINDOW = `limits.longpoll_window_ms=${WINDOW_MS}`;

const MOUNTS = ["/socket/agent", "/socket/hirer", "/socket", "/user_socket"];

const { start } = trackServers();

const isNewSession = (answer) =>
  assert.deepEqual([answer.status, answer.body.status, answer.body.messages], [200, 410, []]);
/** The status of a waiting GET that must return before its window is over. */
const statusOf = async ({ answer }) => (await within(PATIENCE_MS, "the GET returns", answer)).body.status;

describe("long-polling by hand", () => {
  // Under load a client may be away longer than a short window: only what measures the window has one.
  let server, brief, user, agent;
  before(async () => {
    [server, brief] = await Promise.all([
      start({ set: [LONG, ...ROOMY, "limits.message_bytes_max=1048576", "limits.longpoll_body_bytes_max=8000000"] }),
      start({ set: [WINDOW, ...ROOMY] }),
    ]);
    user = await server.user();
    agent = await server.agent({ owner: user });
  });
  const open = (options) => Poller.open(server, AGENT, { api_key: agent.key }, options);

  test("every mount has a long-poll beside its WebSocket", async () => {
    const credentials = {
      "/socket/agent": { api_key: agent.key },
      "/socket/hirer": { api_key: user.token },
      "/socket": { api_key: agent.key },
      "/user_socket": { token: user.token, agent_id: agent.id },
    };
    for (const mount of MOUNTS) {
      for (const slash of ["", "/"]) {
        const poller = new Poller(server, `${mount}/longpoll${slash}`, credentials[mount]);
        const answer = await poller.get();
        isNewSession(answer);
        assert.match(answer.body.token, /^[\w-]{43}$/, mount);
        assert.equal(answer.headers.get("content-type"), "application/json; charset=utf-8");
        assert.equal(answer.headers.get("cache-control"), "no-store");
        assert.deepEqual((await poller.post([heartbeat("7")])).body, { status: 200 });
        const fetched = await poller.get();
        const reply = '[null,"7","phoenix","phx_reply",{"status":"ok","response":{}}]';
        assert.deepEqual(fetched.body, { messages: [reply], status: 200, token: answer.body.token }, mount);
      }
    }
    for (const path of ["/longpoll", "/socket/other/longpoll", "/socket/longpoll/x"]) {
      assert.equal((await new Poller(server, path, { api_key: agent.key }).get()).status, 404, path);
    }
  });

  test("vsn chooses the messages, and V1 may come as lines or as a whole body", async () => {
    for (const vsn of [null, "1.0.0"]) {
      const poller = await open({ vsn });
      const beat = (ref) => JSON.stringify({ topic: "phoenix", event: "heartbeat", payload: {}, ref });
      assert.deepEqual((await poller.post([beat("1"), beat("2")])).body, { status: 200 });
      assert.deepEqual((await poller.post([], { body: beat("3"), type: "application/json" })).body, { status: 200 });
      await poller.until("three replies", () => poller.messages.length === 3);
      assert.deepEqual(
        poller.messages.map(({ ref, event }) => [ref, event]),
        ["1", "2", "3"].map((ref) => [ref, "phx_reply"]),
      );
    }
  });

  test("a refused client gets 403 in the body, and no session", async () => {
    const before = await metric(server, "muster_longpoll_sessions");
    for (const [params, vsn] of [
      [{}, "2.0.0"],
      [{ api_key: "ap_wrong" }, "2.0.0"],
      [{ api_key: user.token }, "2.0.0"],
      ...["3.0.0", "2", ""].map((vsn) => [{ api_key: agent.key }, vsn]),
    ]) {
      const answer = await new Poller(server, AGENT, params, { vsn }).get();
      assert.deepEqual(
        [answer.status, answer.body.status, answer.body.messages],
        [200, 403, undefined],
        JSON.stringify([params, vsn]),
      );
      assert.equal(answer.body.errors[0].message, answer.body.message);
    }
    assert.equal((await fetch(`${server.url}${AGENT}?x=%ff&api_key=${agent.key}`)).status, 400);
    assert.ok((await metric(server, "muster_longpoll_sessions")) <= before);
  });

  test("a credential is taken from the query, from X-Phoenix-AuthToken and from the usual headers", async () => {
    for (const headers of [
      { "x-phoenix-authtoken": agent.key },
      { "x-api-key": agent.key },
      { authorization: `Bearer ${agent.key}` },
    ]) {
      const poller = await Poller.open(server, AGENT, {}, { headers });
      // What names the session is enough from then on: the client shows no header with a POST.
      assert.deepEqual(
        (
          await poller.post([heartbeat("1")], {
            headers: Object.fromEntries(Object.keys(headers).map((name) => [name, ""])),
          })
        ).body,
        { status: 200 },
      );
      await poller.until("the reply", () => poller.messages.length === 1);
    }
  });

  test("a GET with nothing to bring waits for its window, and one with a message does not", async () => {
    const hasty = await Poller.open(brief, AGENT, { api_key: (await brief.agent()).key });
    const { token } = hasty;
    const [waited, nothing] = await took(() => hasty.get());
    assert.deepEqual([nothing.status, nothing.body], [200, { messages: [], status: 204, token }]);
    assert.ok(waited > WINDOW_MS * 0.9, `${waited} ms`);
    const patient = await open();
    const hanging = await patient.waiting();
    await patient.post([heartbeat("1")]);
    assert.equal(await statusOf(hanging), 200);
  });

  test("the token may come by header, which goes before the query", async () => {
    const poller = await open();
    const { token } = poller;
    const header = { "x-phoenix-longpoll-token": token };
    for (const inQuery of [null, "nonsense", "A".repeat(43)]) {
      assert.deepEqual((await poller.post([heartbeat("1")], { token: inQuery, headers: header })).body, {
        status: 200,
      });
      const answer = await poller.get({ token: inQuery, headers: header });
      assert.deepEqual([answer.body.status, answer.body.token], [200, token]);
    }
    assert.deepEqual(
      (await poller.post([heartbeat("1")], { token, headers: { "x-phoenix-longpoll-token": "A".repeat(43) } })).body,
      { status: 410 },
    );
  });

  test("a POST to no session is 410, and a GET begins another", async () => {
    const poller = await open();
    const flipped = poller.token.slice(0, -2) + (poller.token.at(-2) === "A" ? "B" : "A") + poller.token.at(-1);
    for (const token of [null, "", "undefined", "null", "x", "A".repeat(43), "A".repeat(5_000), "%00", flipped]) {
      const posted = await poller.post([heartbeat("1")], { token });
      assert.deepEqual([posted.status, posted.body], [200, { status: 410 }], `${token}`);
      const other = new Poller(server, AGENT, poller.params);
      const answer = await other.get({ token });
      isNewSession(answer);
      assert.notEqual(answer.body.token, poller.token);
    }
    assert.ok(await alive(poller));
  });

  test("a token is worth nothing beside somebody else's credential, or at another mount", async () => {
    const mine = await open();
    await mine.post([heartbeat("secret")]);
    const stranger = await server.agent();
    const theirs = new Poller(server, AGENT, { api_key: stranger.key });
    assert.deepEqual((await theirs.post([heartbeat("1")], { token: mine.token })).body, { status: 410 });
    isNewSession(await theirs.get({ token: mine.token }));
    const byHeader = new Poller(server, AGENT, {}, { headers: { "x-phoenix-authtoken": stranger.key } });
    assert.deepEqual((await byHeader.post([heartbeat("1")], { token: mine.token })).body, { status: 410 });
    const wrong = new Poller(server, AGENT, { api_key: "ap_wrong" });
    assert.equal((await wrong.get({ token: mine.token })).body.status, 403);
    const elsewhere = new Poller(server, "/socket/longpoll", { api_key: agent.key });
    assert.deepEqual((await elsewhere.post([heartbeat("1")], { token: mine.token })).body, { status: 410 });
    await mine.get();
    assert.deepEqual(refs(mine), ["secret"], "and nobody has taken anything");
  });

  test("a poll that is repeated after a lost response confirms nothing, and the session then ends", async () => {
    const provider = await server.agent({ owner: user });
    const topic = `agent:${provider.id}`;
    const connect = async () => {
      const poller = await Poller.open(server, AGENT, { api_key: provider.key });
      await poller.join(topic);
      return poller;
    };
    const first = await connect();
    const task = await server.task(agent, provider);
    const isTold = (poller) => poller.events(topic, "task.created").some((event) => event.task.id === task.id);

    // The client never sees the response with the notification, so it keeps the token from before.
    let tokenBefore;
    while (!isTold(first)) {
      tokenBefore = first.token;
      await first.get();
    }
    await first.post([heartbeat("1")]);
    assert.equal((await first.get({ token: tokenBefore })).body.status, 200);
    isNewSession(await first.get());

    const second = await connect();
    await second.until("the notification comes again", () => isTold(second));
  });

  test("a parameter that is called token too does no harm", async () => {
    const poller = await Poller.open(server, "/user_socket/longpoll", { token: user.token, agent_id: agent.id });
    assert.ok(await alive(poller));
    await poller.post([heartbeat("1")]);
    await poller.get();
    assert.deepEqual(refs(poller), ["1"]);
  });

  test("preflights of browsers are answered, other methods are not", async () => {
    const headers = {
      origin: "https://app.example",
      "access-control-request-method": "POST",
      "access-control-request-headers": "content-type,x-phoenix-authtoken",
    };
    const answer = await fetch(`${server.url}${AGENT}?token=x`, { method: "OPTIONS", headers });
    assert.deepEqual([answer.status, await answer.text()], [200, ""]);
    assert.equal(answer.headers.get("access-control-allow-origin"), "*");
    assert.equal(answer.headers.get("access-control-allow-headers"), "content-type,x-phoenix-authtoken");
    assert.match(answer.headers.get("access-control-allow-methods").toLowerCase(), /get, post, options/);
    assert.equal(answer.headers.get("access-control-max-age"), "3600");
    const poller = await open({ headers: { origin: "https://app.example" } });
    assert.equal((await poller.post([heartbeat("1")])).headers.get("access-control-allow-origin"), "*");
    for (const method of ["PUT", "DELETE", "PATCH"]) {
      const answer = await fetch(server.url + poller.target(), { method });
      assert.deepEqual([answer.status, await answer.text()], [400, ""], method);
    }
    assert.ok(await alive(poller));
  });

  test("an origin that may not connect may neither poll, post, nor ask", async () => {
    const strict = await start({ set: [LONG, 'http.origins=["https://app.example"]'] });
    const agent = await strict.agent();
    const good = await Poller.open(
      strict,
      AGENT,
      { api_key: agent.key },
      { headers: { origin: "https://app.example" } },
    );
    assert.ok(await alive(good));
    const bad = new Poller(strict, AGENT, { api_key: agent.key }, { headers: { origin: "https://evil.example" } });
    for (const token of [null, good.token]) {
      assert.equal((await bad.get({ token })).body.status, 403);
      assert.equal((await bad.post([heartbeat("1")], { token })).body.status, 403);
    }
    const preflight = await fetch(strict.url + AGENT, {
      method: "OPTIONS",
      headers: { origin: "https://evil.example", "access-control-request-method": "POST" },
    });
    assert.deepEqual(
      [(await preflight.json()).status, preflight.headers.get("access-control-allow-origin")],
      [403, null],
    );
  });

  test("any line ending is taken, empty lines are skipped, and a thousand lines are all answered", async () => {
    const poller = await open();
    const lines = range(1, 1_000).map((n) => JSON.stringify(heartbeat(String(n))));
    const bodies = [
      lines.slice(0, 10).join("\n"),
      `${lines.slice(10, 20).join("\r\n")}\r\n`,
      `\n\n${lines.slice(20, 30).join("\n\n")}\n \n`,
      lines.slice(30).join("\n"),
    ];
    for (const body of bodies) assert.deepEqual((await poller.post([], { body })).body, { status: 200 });
    await poller.until("all replies", () => poller.messages.length >= lines.length);
    assert.deepEqual(refs(poller), range(1, 1_000).map(String));
    const whole = JSON.stringify(heartbeat("last"), null, 2);
    for (const type of ["application/json", "text/plain; charset=utf-8"]) {
      assert.deepEqual((await poller.post([], { body: whole, type })).body, { status: 200 });
    }
    assert.deepEqual(
      (await poller.post([], { body: lines.slice(0, 2).join("\n"), type: "application/x-ndjson; charset=utf-8" })).body,
      { status: 200 },
    );
    await poller.until("the rest", () => poller.messages.length >= lines.length + 4);
    assert.deepEqual(refs(poller).slice(1_000), ["last", "last", "1", "2"]);
  });

  test("a binary push comes as a line of base64", async () => {
    const poller = await open();
    const topic = `agent:${agent.id}`;
    assert.equal((await poller.join(topic)).status, "ok");
    const names = ["1", "22", topic, "announce"];
    const binary = Buffer.concat([
      Buffer.from([0, ...names.map((name) => name.length)]),
      Buffer.from(names.join("")),
      Buffer.from([1, 2, 3]),
    ]);
    for (const line of [binary.toString("base64"), binary.toString("base64").replaceAll("=", "")]) {
      assert.deepEqual((await poller.post([heartbeat("a"), line, heartbeat("b")])).body, { status: 200 });
      await poller.until("the replies", () => refs(poller).includes("22") && refs(poller).includes("b"));
      const reply = poller.messages.find((message) => message[1] === "22");
      assert.equal(reply[3], "phx_reply");
      poller.messages = [];
    }
  });

  test("a malformed message ends its session at once, and no other", async () => {
    const neighbour = await open();
    const bad = {
      "no JSON": { body: "[not json" },
      "no message": { body: "[]" },
      "no base64": { body: `${JSON.stringify(heartbeat("1"))}\nnot base64!` },
      "a binary reply": { body: Buffer.from([1, 0, 0, 0, 0]).toString("base64") },
      "an empty binary push": { body: "AA==" },
      "no UTF-8": { body: Buffer.from([0x5b, 0x22, 0xff, 0x22, 0x5d]) },
      "lines where one message is said to be": {
        body: `${JSON.stringify(heartbeat("1"))}\n${JSON.stringify(heartbeat("2"))}`,
        type: "application/json",
      },
      depth: { body: `["1","1","phoenix","heartbeat",${"[".repeat(500)}${"]".repeat(500)}]` },
      "over 1 MiB": { body: JSON.stringify(heartbeat("1", "x".repeat(1_100_000))) },
      "over 1 MiB in base64": { body: Buffer.alloc(1_100_000).toString("base64") },
    };
    for (const [what, options] of Object.entries(bad)) {
      const poller = await open();
      const answer = await within(PATIENCE_MS, what, poller.post([], options));
      assert.deepEqual([answer.status, answer.body], [200, { status: 408 }], what);
      assert.deepEqual((await poller.post([heartbeat("1")])).body, { status: 410 }, what);
      // What was answered before still arrives; then it is gone.
      const { token } = poller;
      const last = await poller.get();
      assert.ok([200, 410].includes(last.body.status), what);
      if (last.body.status === 200) assert.equal((await poller.get()).body.status, 410, what);
      assert.notEqual(poller.token, token, what);
    }
    await neighbour.post([heartbeat("1")]);
    await neighbour.get();
    assert.deepEqual(refs(neighbour), ["1"]);
  });

  test("a body of nearly 8 MB is taken, a larger one is 400 and changes nothing", async () => {
    const poller = await open();
    const filler = "x".repeat(980_000);
    const lines = range(1, 8).map((n) => JSON.stringify(heartbeat(String(n), filler)));
    assert.deepEqual((await poller.post(lines)).body, { status: 200 });
    await poller.until("the replies", () => poller.messages.length === 8);
    const line = await Line.open(server);
    line.write(
      `POST ${poller.target()} HTTP/1.1\r\nHost: x\r\nContent-Type: application/x-ndjson\r\nContent-Length: 8000001\r\n\r\n`,
    );
    const announced = await line.answer();
    assert.deepEqual([announced.status, announced.body], [400, ""]);
    line.end();
    const chunked = await Line.open(server);
    chunked.write(
      `POST ${poller.target()} HTTP/1.1\r\nHost: x\r\nContent-Type: application/x-ndjson\r\nTransfer-Encoding: chunked\r\n\r\n`,
    );
    for (let sent = 0; sent <= 8_000_000; sent += 1_000_000) chunked.write(`f4240\r\n${"\n".repeat(1_000_000)}\r\n`);
    assert.equal((await chunked.answer()).status, 400);
    chunked.end();
    assert.ok(await alive(poller));
  });

  test("of two GETs the newest gets the messages, and the older one ends at once with 204", async () => {
    const poller = await open();
    for (let round = 0; round < 3; round++) {
      const older = await poller.waiting();
      const newer = poller.get();
      assert.equal(await statusOf(older), 204);
      await poller.post([heartbeat(String(round))]);
      const second = await newer;
      assert.deepEqual([second.body.status, second.body.messages.length], [200, 1]);
    }
  });

  test("a GET that is given up takes nothing once the node has noticed", async () => {
    const poller = await open();
    for (let round = 0; round < 10; round++) {
      const given = await Line.open(server);
      given.write(`GET ${poller.target()} HTTP/1.1\r\nHost: x\r\n\r\n`);
      await sleep(50);
      await given.hangUp();
      await poller.post([heartbeat(String(round))]);
      await poller.get();
    }
    assert.deepEqual(refs(poller), range(0, 9).map(String));
  });

  test("a session ends one and a half windows after its last GET, POSTs or not, and its joins with it", async () => {
    const watcher = await Bare.open(brief, "/socket/websocket", { api_key: (await brief.agent()).key });
    await watcher.join("agents:discovery");
    const leaves = () =>
      watcher.events("agents:discovery", "presence_diff").flatMap(({ leaves }) => Object.keys(leaves));
    const polls = await brief.agent();
    const poller = await Poller.open(brief, AGENT, { api_key: polls.key });
    assert.equal((await poller.join(`agent:${polls.id}`)).status, "ok");
    // As long as a GET waits it lives.
    let begun;
    for (let quiet = 0; quiet < 2;) {
      begun = performance.now();
      const { status } = (await poller.get()).body;
      assert.ok([200, 204].includes(status), `${status}`);
      if (status === 204) quiet++;
    }
    assert.ok(!leaves().includes(polls.id));
    await until("the session ends, however often it posts", async () => !(await alive(poller)));
    // Since the last GET was sent: that waited for a window itself.
    const lived = performance.now() - begun;
    assert.ok(lived > WINDOW_MS * 2.4, `${lived} ms`);
    await until("the agent is offline", () => leaves().includes(polls.id));
    const again = await poller.get();
    isNewSession(again);
    watcher.end();
  });

  test("a polling client is not idle, even if the idle timeout is shorter than a window", async () => {
    const hasty = await start({ set: ["limits.socket_idle_timeout_ms=3000", LONG] });
    const owner = await hasty.agent();
    const poller = await Poller.open(hasty, AGENT, { api_key: owner.key });
    // Each GET waits for half of the idle time.
    for (const _ of range(1, 3)) assert.equal((await poller.get()).body.status, 204);
    assert.ok(await alive(poller));
  });
});

describe("long-polling and what ends it", () => {
  test("a revoked key ends its session: the GET that waits returns at once, the next is refused", async () => {
    const server = await start({ set: [LONG] });
    const agent = await server.agent();
    const poller = await Poller.open(server, AGENT, { api_key: agent.key });
    assert.equal((await poller.join(`agent:${agent.id}`)).status, "ok");
    await poller.until("its presence", () => poller.events(`agent:${agent.id}`, "presence_state").length === 1);
    const hanging = await poller.waiting();
    await server.ok("POST", "/api/v1/auth/rotate-key", { key: agent.key });
    assert.equal(await statusOf(hanging), 204);
    assert.deepEqual((await poller.post([heartbeat("1")])).body, { status: 410 });
    assert.equal((await poller.get()).body.status, 403);
    await until("no session is left", async () => (await metric(server, "muster_longpoll_sessions")) === 0);
    assert.equal(await metric(server, "muster_sockets"), 0);
  });

  test("a drain lets the GETs that wait return, and the node go", async () => {
    const server = await start({ set: [LONG] });
    const agent = await server.agent();
    const pollers = await Promise.all(range(1, 5).map(() => Poller.open(server, AGENT, { api_key: agent.key })));
    const idle = await Poller.open(server, AGENT, { api_key: agent.key });
    const hanging = await Promise.all(pollers.map((poller) => poller.waiting()));
    const ended = await within(PATIENCE_MS, "the node ends", server.stop());
    assert.deepEqual(ended, { code: 0, signal: null });
    for (const { answer } of hanging) assert.equal((await answer).body.status, 204);
    await server.startAgain();
    isNewSession(await idle.get());
  });

  test("sessions are counted among the sockets of a credential and among those of the node", async () => {
    const server = await start({
      set: [LONG, "limits.sockets_per_credential_max=3", "limits.longpoll_sessions_max=5"],
    });
    const [one, two] = [await server.agent(), await server.agent()];
    const socket = await Bare.open(server, "/socket/agent/websocket", { api_key: one.key });
    // It is counted behind its handshake, of which the client may know before.
    await until("it is counted", async () => (await metric(server, "muster_sockets")) === 1);
    for (let n = 0; n < 2; n++) await Poller.open(server, AGENT, { api_key: one.key });
    const over = await new Poller(server, AGENT, { api_key: one.key }).get();
    assert.deepEqual([over.status, over.text], [429, ""]);
    assert.ok(Number(over.headers.get("retry-after")) > 0);
    socket.end();
    await until(
      "the socket's place is free",
      async () => (await new Poller(server, AGENT, { api_key: one.key }).get()).body?.status === 410,
    );
    for (let n = 0; n < 2; n++) await Poller.open(server, AGENT, { api_key: two.key });
    const full = await new Poller(server, AGENT, { api_key: two.key }).get();
    assert.deepEqual([full.status, full.text], [503, ""]);
    assert.equal(await metric(server, "muster_longpoll_sessions"), 5);
  });

  test("addresses that are limited cannot flood the node with sessions over one connection", async () => {
    const server = await start({
      set: [LONG, "limits.ip_limit_exempt=[]", "limits.connects_per_ip={tokens=1,period_ms=60000,burst=50}"],
    });
    const agent = await server.agent();
    const statuses = {};
    for (let n = 0; n < 60; n++) {
      const { status } = await new Poller(server, AGENT, { api_key: agent.key })
        .get()
        .catch(() => ({ status: "closed" }));
      statuses[status] = (statuses[status] ?? 0) + 1;
    }
    assert.ok(statuses[200] < 50 && statuses[429] > 0, JSON.stringify(statuses));
  });
});
