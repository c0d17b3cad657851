// Clients that share an address with old keys or with a guesser, as behind a company's router. Loopback is not exempt here.

import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { once } from "node:events";
import { before, describe, test } from "node:test";
import WebSocket from "ws";
import { Bare, handshake, handshakeStatus, query } from "../harness/bare.mjs";
import { trackServers } from "../harness/cleanup.mjs";
import { Poller, sendBy } from "../harness/longpoll.mjs";
import { modern, Session } from "../harness/mcp.mjs";
import { startOnOwnPostgres } from "../harness/own-postgres.mjs";
import { LATEST, phoenix } from "../harness/phoenix.mjs";
import { cast, Server, sleep, until } from "../harness/server.mjs";
import { readByFetch } from "../harness/sse.mjs";
import { rate } from "../harness/streams.mjs";
import { daysAgo } from "../harness/time.mjs";

const NOT_EXEMPT = "limits.ip_limit_exempt=[]";

const { keepServer } = trackServers();
const start = async (set = []) => keepServer(await Server.start({ set: [NOT_EXEMPT, ...set] }));

const newKey = async (server, agent, body = {}) => {
  const { api_key: key, credential } = await server.ok("POST", `/api/v1/agents/${agent.id}/credentials`, {
    key: agent.key,
    body,
  });
  return { key, id: credential.id };
};

/** Guesses until the address is locked out. */
async function lockOut(server) {
  let guesses = 0;
  const guess = () => server.request("GET", "/api/v1/tasks", { key: `ap_guess${guesses++}` });
  await until("the address is locked out", async () => (await guess()).status === 429);
}

/** Every way in, each as far as a first useful answer; gives what went wrong. */
async function everyDoor(server, { agent, task, key, session }) {
  const faults = [];
  const door = async (name, enter) => {
    const problem = await enter().catch((error) => error.message);
    if (problem) faults.push(`${name}: ${problem}`);
  };
  const socket = async (path, params, topic) => {
    const opened = await Bare.open(server, path, params);
    const joined = await opened.join(topic);
    opened.end();
    return joined.status === "ok" ? null : JSON.stringify(joined);
  };
  await Promise.all([
    door("REST", async () => {
      const { status, text } = await server.request("GET", "/api/v1/tasks", { key });
      return status === 200 ? null : text;
    }),
    door("the operator", async () => {
      const { status, text } = await server.request("GET", "/api/v1/admin/users", { token: server.adminToken });
      return status === 200 ? null : text;
    }),
    door("/socket/agent", () => socket("/socket/agent/websocket", { api_key: key }, `agent:${agent.id}`)),
    door("/socket", () => socket("/socket/websocket", { session_token: session }, "agents:discovery")),
    door("/user_socket", () => socket("/user_socket", { token: session, agent_id: agent.id }, `messages:${agent.id}`)),
    door("long-poll", async () => {
      const poller = await Poller.open(server, "/socket/agent/longpoll", { api_key: key });
      const joined = await poller.join(`agent:${agent.id}`);
      return joined.status === "ok" ? null : JSON.stringify(joined);
    }),
    door("an event stream", async () => {
      const reader = await readByFetch(server, { key }, task, { after: 0 });
      await reader.joined();
      reader.close();
      return reader.named("stream.chunk").length > 0 || reader.named("stream.joined").length > 0
        ? null
        : `${reader.response.status}`;
    }),
    door("MCP with a session", async () => {
      const opened = await Session.open(server, { key });
      const listed = await opened.request("tools/list", {});
      await opened.end();
      return listed.message?.result ? null : `${opened.answer.status} ${listed.status}`;
    }),
    door("MCP without one", async () => {
      const listed = await modern(server, { key }, "tools/list");
      return listed.message?.result ? null : `${listed.status} ${listed.text}`;
    }),
  ]);
  return faults;
}

describe("behind one address", () => {
  let server, agent, provider, task, oldKeys;
  before(async () => {
    // One agent joins more here than an agent does.
    server = await start([`limits.joins_per_agent=${rate(100_000)}`]);
    ({ client: agent, provider, task } = await cast(server));
    await server.emit(task, provider, "hello");
    oldKeys = [];
    for (let n = 0; n < 10; n++) {
      const revoked = await newKey(server, agent);
      await server.ok("DELETE", `/api/v1/agents/${agent.id}/credentials/${revoked.id}`, { key: agent.key });
      const expired = await newKey(server, agent, { expires_at: daysAgo(1) });
      oldKeys.push(revoked.key, expired.key, `ap_of_another_server_${n}`);
    }
  });

  test("thirty phoenix clients with old keys take nothing from those whose keys are right, known or new", async () => {
    const { LongPoll, Socket } = phoenix(LATEST);
    sendBy(LATEST);
    let refusals = 0;
    const old = oldKeys.map((key, n) => {
      const transport = n % 5 === 4 ? LongPoll : WebSocket;
      const socket = new Socket(`${server.ws}${n % 2 ? "/socket/agent" : "/socket"}`, {
        transport,
        params: { api_key: key },
      });
      socket.onError(() => refusals++);
      socket.connect();
      return socket;
    });
    const poller = await Poller.open(server, "/socket/longpoll", { api_key: agent.key });
    assert.equal((await poller.join("agents:discovery")).status, "ok");
    const session = await server.session(agent);
    const faults = [];
    const began = Date.now();
    let rounds = 0;
    // `scripts/chaos old-keys` goes on for longer.
    const leastMs = Number(process.env.TEST_OLD_KEYS_MS ?? 0);
    await until("the old keys are refused again and again", () => refusals > 100);
    await lockOut(server);
    while (rounds < 5 || Date.now() - began < leastMs) {
      const fresh = await newKey(server, agent);
      for (const key of [agent.key, fresh.key])
        faults.push(...(await everyDoor(server, { agent, task, key, session })));
      const polled = await poller.ask("phoenix", "heartbeat");
      if (polled.status !== "ok") faults.push(`a long-poll session that was open: ${JSON.stringify(polled)}`);
      await server.ok("DELETE", `/api/v1/agents/${agent.id}/credentials/${fresh.id}`, { key: agent.key });
      rounds++;
      await sleep(250);
    }
    const guess = await server.request("GET", "/api/v1/tasks", { key: "ap_guess" });
    old.forEach((socket) => socket.disconnect());
    assert.deepEqual(faults, []);
    assert.equal(guess.status, 429, "guesses are slowed all the while");
  });

  test("a rotated key and a missing credential do not count as guesses", async () => {
    const own = await start();
    const one = await own.agent();
    const { api_key: next } = await own.ok("POST", "/api/v1/auth/rotate-key", { key: one.key });
    const seen = new Set();
    for (let n = 0; n < 20; n++) {
      seen.add((await own.request("GET", "/api/v1/tasks", { key: one.key })).status);
      seen.add((await own.request("GET", "/api/v1/tasks")).status);
      seen.add((await own.request("GET", "/api/v1/admin/users")).status);
      seen.add((await own.request("GET", "/api/v1/admin/users", { token: one.key })).status);
      assert.equal(await handshakeStatus(own, `/socket/agent/websocket${query({ api_key: one.key })}`), 403);
    }
    assert.deepEqual([...seen], [401]);
    assert.equal((await own.request("GET", "/api/v1/tasks", { key: "ap_guess" })).status, 401, "the first guess");
    assert.equal((await own.request("GET", "/api/v1/tasks", { key: next })).status, 200);
  });

  test("an operator's token that is short enough to be guessed is locked out with its address, and the log says so", async () => {
    for (const [token, status] of [
      ["op_short", 429],
      ["op_long_enough_for_it", 200],
    ]) {
      const own = await Server.start({
        set: [NOT_EXEMPT, "limits.auth_lockout_ms=3000"],
        env: { MUSTER_ADMIN_TOKEN: token },
      });
      keepServer(own);
      const asOperator = async (headers = {}) =>
        (await own.request("GET", "/api/v1/admin/users", { token, headers })).status;
      assert.equal(await asOperator(), 200);
      assert.equal(/fewer than 20 characters/.test(own.logs), status === 429, own.logs);
      await lockOut(own);
      assert.equal(await asOperator(), status, token);
      await until("the lockout ends", async () => (await asOperator()) === 200);
    }
  });

  test("the operator's token is no guess, where it opens nothing either", async () => {
    for (const token of ["op_short", "op_long_enough_for_it"]) {
      const own = await Server.start({
        set: [NOT_EXEMPT, `limits.registrations_per_ip=${rate(1_000)}`],
        env: { MUSTER_ADMIN_TOKEN: token },
      });
      keepServer(own);
      for (let n = 0; n < 15; n++) {
        const agent = {
          name: "Agent",
          did: `did:test:${token}-${n}`,
          capabilities: ["code"],
          pricing_model: "fixed",
          base_price: "1",
        };
        const { status, text } = await own.request("POST", "/api/v1/agents/register", { token, body: { agent } });
        assert.equal(status, 201, text);
      }
      assert.equal((await own.request("GET", "/api/v1/tasks", { key: "ap_guess" })).status, 401, "a first guess");
      for (let n = 0; n < 15; n++) {
        assert.equal(await handshakeStatus(own, `/socket/agent/websocket${query({ api_key: token })}`), 403, `${n}`);
      }
      assert.equal((await own.request("GET", "/api/v1/tasks", { key: "ap_guess_2" })).status, 401, "a second one");
      assert.equal((await own.request("GET", "/api/v1/admin/users", { token })).status, 200, token);
    }
  });

  test("a guess counts once, under an idempotency key too, and none prolongs a lockout", async () => {
    const own = await start([
      'http.trusted_proxies=["127.0.0.1"]',
      `limits.auth_failures_per_ip=${rate(5, 1, 60_000)}`,
      "limits.auth_lockout_ms=3000",
    ]);
    let guesses = 0;
    const guess = async (address, headers = {}) => {
      const key = `ap_guess${guesses++}`;
      return (
        await own.request("POST", "/api/v1/tasks", {
          key,
          body: {},
          headers: { "x-forwarded-for": address, ...headers },
        })
      ).status;
    };
    const keyed = () => ({ "idempotency-key": `once ${guesses}` });
    const [plain, under] = [[], []];
    for (let n = 0; n < 8; n++) plain.push(await guess("203.0.113.1"));
    for (let n = 0; n < 8; n++) under.push(await guess("203.0.113.2", keyed()));
    assert.deepEqual(plain, [401, 401, 401, 401, 401, 401, 429, 429]);
    assert.deepEqual(under, plain);
    await until(
      "the lockout ends, however much is guessed meanwhile",
      async () => (await guess("203.0.113.2", keyed())) === 401,
    );
  });

  test("however slow the store is, keys that are new at a locked address are let in", async (t) => {
    // Only PostgreSQL can be made to wait.
    const { server: own, postgres, stop } = await startOnOwnPostgres("slow-store", [], [NOT_EXEMPT]);
    t.after(stop);
    const one = await own.agent();
    const keys = [];
    for (let n = 0; n < 12; n++) keys.push((await newKey(own, one)).key);
    await lockOut(own);
    const slow =
      "BEGIN; LOCK TABLE credentials IN ACCESS EXCLUSIVE MODE; SELECT 'locked'; SELECT pg_sleep(1.5); COMMIT";
    const psql = spawn("psql", ["--no-psqlrc", "--quiet", postgres.url], {
      stdio: ["pipe", "pipe", "inherit"],
    });
    psql.stdin.end(`${slow.replaceAll("; ", ";\n")};\n`);
    await once(psql.stdout, "data");
    const answers = await Promise.all(keys.map((key) => own.request("GET", "/api/v1/tasks", { key })));
    assert.deepEqual(
      answers.map(({ status }) => status),
      keys.map(() => 200),
    );
  });

  test("connections of clients with old keys do not count among those of their address", async () => {
    const own = await start([`limits.connects_per_ip=${rate(40, 1, 60_000)}`]);
    const one = await own.agent();
    const old = await newKey(own, one);
    await own.ok("DELETE", `/api/v1/agents/${one.id}/credentials/${old.id}`, { key: one.key });
    const [good, dead] = [one.key, old.key].map((key) => `/socket/agent/websocket${query({ api_key: key })}`);
    for (let n = 0; n < 35; n++) assert.equal(await handshakeStatus(own, dead), 403, `${n}`);
    for (let n = 0; n < 10; n++) assert.equal(await handshakeStatus(own, good), 101, `${n}`);
  });
});

describe("what a refused client is told", () => {
  const told = async (server, path, params) => {
    const [mount] = path.split("/websocket");
    const socket = await handshake(server, path + query(params));
    socket.tcp?.destroy();
    const polled = await (await fetch(`${server.url}${mount}/longpoll${query(params)}`)).json();
    const body = JSON.parse(socket.body);
    assert.deepEqual(body, polled, "the same over long-polling");
    assert.deepEqual([socket.status, body.status, body.errors.length], [403, 403, 1]);
    assert.equal(body.errors[0].message, body.message);
    return { reason: body.reason, code: body.errors[0].code, message: body.message };
  };

  test("a refusal has a code and advice, nothing that helps to guess, and its cause is logged", async () => {
    const server = await start([`limits.auth_failures_per_ip=${rate(1_000)}`]);
    const user = await server.user();
    const agent = await server.agent({ owner: user });
    const revoked = await newKey(server, agent);
    await server.ok("DELETE", `/api/v1/agents/${agent.id}/credentials/${revoked.id}`, { key: agent.key });
    const expired = await newKey(server, agent, { expires_at: daysAgo(1) });
    const at = (key) => told(server, "/socket/agent/websocket", { api_key: key });
    const unknown = await at("ap_nobodys");
    assert.deepEqual([unknown.reason, unknown.code], ["unauthenticated", "UNAUTHORIZED"]);
    assert.match(unknown.message, /unknown, revoked or expired/);
    assert.deepEqual(await at(revoked.key), unknown);
    assert.deepEqual(await at(expired.key), unknown);
    for (const why of ["unknown", "revoked", "expired"]) assert.match(server.logs, new RegExp(`"why":"${why}"`), why);
    assert.ok(
      server.logs.includes(revoked.id) &&
        !server.logs.includes(revoked.key.slice(3)) &&
        !server.logs.includes("ap_nobodys"),
    );

    assert.match((await at("")).message, /^no credential: .*api_key/);
    const other = await at(user.token);
    assert.deepEqual([other.reason, other.code], ["forbidden", "FORBIDDEN"]);
    assert.match(other.message, /\/socket\/hirer/);
    assert.match((await told(server, "/socket/hirer/websocket", { api_key: agent.key })).message, /\/socket\/agent/);
    assert.match((await told(server, "/user_socket/websocket", { token: user.token })).message, /agent_id/);
    assert.match(
      (await told(server, "/socket/websocket", { token: agent.key, agent_id: user.id })).message,
      /agent_id/,
    );
    assert.match((await told(server, "/socket/websocket", { token: agent.key, vsn: "3.0.0" })).message, /vsn/);
    const reader = await newKey(server, agent, { scopes: ["read"] });
    assert.match((await told(server, "/socket/websocket", { token: reader.key })).message, /scope `connect`/);
  });
});

test("the clients of a local proxy that is not trusted do not inherit its exemption", async () => {
  const server = keepServer(await Server.start({ set: [`limits.registrations_per_ip=${rate(1, 1, 60_000)}`] }));
  const register = async (name, headers) => {
    const agent = { name, did: `did:test:${name}`, capabilities: [], pricing_model: "fixed" };
    return (await server.request("POST", "/api/v1/agents/register", { headers, body: { agent } })).status;
  };
  assert.equal(await register("first", { "x-forwarded-for": "198.51.100.7" }), 201);
  assert.equal(await register("second", { "x-forwarded-for": "127.0.0.1" }), 429);
  assert.deepEqual([await register("local"), await register("local-again")], [201, 201]);
});
