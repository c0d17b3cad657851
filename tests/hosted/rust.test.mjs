// Agents written in Rust, hosted by the examples of the crate muster-agents.

import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { existsSync } from "node:fs";
import { mkdtemp, rm } from "node:fs/promises";
import os from "node:os";
import path from "node:path";
import { describe, test } from "node:test";
import { promisify } from "node:util";
import WebSocket from "ws";
import { certificate } from "../harness/cli.mjs";
import { promised } from "../harness/exact-times.mjs";
import { Files, partFor } from "../harness/files.mjs";
import { hostedBasics } from "./lib/hosted-basics.mjs";
import { becomes, exchange, SMALL, World } from "../harness/hosted-world.mjs";
import { DEAD_SOCKET, frames, Hosting, messages } from "../harness/hosting.mjs";
import { Proxy } from "../harness/proxy.mjs";
import { binary, PATIENCE_MS, sleep, until } from "../harness/server.mjs";
import { sized } from "../harness/size.mjs";
import { log } from "../harness/streams.mjs";
import { TlsServer } from "../harness/tls.mjs";

const MIB = 1024 * 1024;
const FAILED = "The agent's code failed";

function example(name) {
  const file = path.join(process.env.TEST_RUST_AGENTS ?? path.join(path.dirname(binary()), "examples"), name);
  if (!existsSync(file)) throw new Error(`no ${file}: run cargo build --workspace --all-targets first`);
  return file;
}

const host = (world, env) => world.host(undefined, { command: [example("test_agents")], env });
const runExample = (name, server, key, env) =>
  promisify(execFile)(example(name), {
    env: { MUSTER_URL: server.url, MUSTER_KEY: key, ...env },
    timeout: PATIENCE_MS,
  });
const numbers = (count) => Array.from({ length: count }, (_, number) => number);
const withHeaders = (headers) => ({
  WebSocket: class extends WebSocket {
    constructor(url, protocols) {
      super(url, protocols, { headers });
    }
  },
});

hostedBasics("agents in Rust", (server, agent) => Hosting.start(server, agent, { command: [example("test_agents")] }));

describe("the Rust library", { concurrency: 4 }, () => {
  const world = World.ofSuite(host, SMALL);

  test("the chat example counts, echoes, answers calls, and sends strangers away", async () => {
    const hosting = await Hosting.start(world.server, world.agent, { command: [example("chat")] });
    world.atEnd(() => hosting.kill());
    const chat = await world.ready("ChatAgent", "one", withHeaders({ authorization: "Bearer anything" }));
    assert.deepEqual([await exchange(chat, "hi"), chat.state, await chat.call("add", [2, 3])], ["hi", 1, 5]);
    const letters = [];
    await chat.call("spell", ["für"], { onChunk: (letter) => letters.push(letter) });
    assert.deepEqual(letters, [..."für"]);
    await assert.rejects(chat.call("add", ["two"]), /Invalid arguments/);
    chat.close(1000, "bye");
    await until("on_close", () => hosting.logs.includes("closed: 1000 bye clean: true"));
    const stranger = world.connect("ChatAgent", "one");
    await becomes(() => stranger.closes, [[4000, "Unauthorized"]]);
    assert.deepEqual(stranger.heard, []);
  });

  test("the host warns if on_connect rejects a client", async () => {
    world.connect("room", "late", { query: { late: "1" } });
    await world.logged("room/late: on_connect has closed a connection");
  });

  test("a class needs an access rule, and belongs to its crate", async () => {
    const start = (mode) => Hosting.start(world.server, world.agent, { command: [example("test_agents"), mode] });
    await assert.rejects(start("closed"), /closed needs `access`/);
    const token = world.server.adminToken;
    const room = await world.server.ok("GET", "/api/v1/admin/agent-classes/room", { token });
    assert.equal(room.package, "test_agents");
  });

  test("an embedded host calls its agent and prints nothing; a refused one ends", async () => {
    for (const stdout of ["run 1\n", "run 2\n"])
      assert.deepEqual(await runExample("embedded", world.server, world.agent.key), { stdout, stderr: "" });
    await assert.rejects(runExample("embedded", world.server, "unknown"), { code: 1, stderr: /rejected this key/ });
    const stranger = await world.server.agent({ owner: await world.server.user() });
    await assert.rejects(runExample("test_agents", world.server, stranger.key), { code: 1, stderr: /4403/ });
  });

  test("handlers begin in order and overlap; bytes stay bytes", async () => {
    const room = await world.ready("room", "order");
    const texts = numbers(2_000).map(String);
    for (const text of ["wait", ...texts, "open"]) room.send(text);
    await becomes(() => messages(room), ["waiting", ...texts, "open", "wait"]);
    assert.deepEqual(await new Response(await exchange(room, Uint8Array.of(0, 255))).bytes(), Uint8Array.of(0, 255));
  });

  test("state is validated, fitted to its type, and reported with its source", async () => {
    const errors = [];
    const counter = await world.ready("counter", "watched", {
      id: "ada",
      onStateUpdateError: (error) => errors.push(error),
    });
    counter.setState({ count: 1.5, unknown: true });
    await becomes(() => counter.state, { count: 1.5 });
    counter.setState({ count: 2e6 });
    await becomes(() => errors, ["State update rejected"]);
    await assert.rejects(counter.call("add", [2e6]), /too many/);
    await assert.rejects(counter.call("nan"), /cannot be deserialized/);
    await counter.call("add", [1]);
    await becomes(() => messages(counter), ["1.5 by ada", "2.5 by the server"]);
    await assert.rejects(counter.call("nested"), /cannot be nested/);
  });

  test("connections have tags and flags, and can be refused before they see the state", async () => {
    const errors = [];
    const plain = await world.ready("room", "flags", { id: "red" });
    const viewer = await world.ready("room", "flags", {
      query: { tag: "red", readonly: "1" },
      onStateUpdateError: (error) => errors.push(error),
    });
    const quiet = world.connect("room", "flags", { query: { quiet: "1" } });
    await exchange(quiet, "here");
    viewer.setState(1);
    await becomes(() => errors, ["Connection is readonly"]);
    await assert.rejects(viewer.call("set", [1]), /Connection is readonly/);
    await viewer.call("readonly", [false]);
    viewer.setState(2);
    await becomes(() => plain.state, 2);
    for (const text of ["red", "others", "all"]) plain.send(text);
    await becomes(
      () => [plain, viewer, quiet].map(messages),
      [["all"], ["red", "others", "all"], ["here", "others", "all"]],
    );
    assert.deepEqual(frames(quiet), []);
    const banned = world.connect("room", "flags", { query: { banned: "1" } });
    await becomes(() => banned.closes, [[4003, "ü".repeat(61)]]);
    assert.deepEqual(banned.heard, []);
  });

  test("a class can be raw, hide its names, or demand a credential", async () => {
    const raw = world.connect("raw", "one");
    const write = '{"type":"cf_agent_state","state":1}';
    raw.send(write);
    await becomes(() => raw.heard, [write]);
    const nameless = world.connect("nameless", "one");
    await exchange(nameless, "hi");
    assert.deepEqual(frames(nameless), ["cf_agent_mcp_servers"]);
    assert.equal((await world.fetch("private/one")).status, 401);
    const headers = { "x-api-key": world.agent.key };
    const { caller } = await (await world.fetch("private/one", { headers })).json();
    assert.equal(caller.agent_id, world.agent.id);
    assert.deepEqual((await (await world.ready("private", "one", withHeaders(headers))).call("about")).caller, caller);
  });

  test("a client that reconnects closes its old connection first, and a rejected client closes nothing", async () => {
    const watcher = await world.ready("room", "register", { id: "watcher" });
    const old = await world.ready("room", "register", { id: "ada", ...DEAD_SOCKET });
    const banned = world.connect("room", "register", { id: "ada", query: { banned: "1" } });
    await becomes(() => banned.closes[0]?.[0], 4003);
    await exchange(old, "still here");

    const current = await world.ready("room", "register", { id: "ada" });
    await becomes(() => old.closes[0]?.[0], 4409);
    current.close(4000);
    await becomes(
      () => messages(watcher),
      ["open watcher", "open ada", "close ada 4409", "open ada", "close ada 4000"],
    );
  });

  test("a panic ends only its handler, and no client learns its text", async () => {
    const room = await world.ready("room", "fragile", { id: "ada" });
    await world.logged("on_error fragile -: panicked: secret of on_start");
    const { start } = await room.call("about");
    room.send("panic");
    await assert.rejects(room.call("panic"), { message: FAILED });
    for (const hook of ["on_message", "call"]) await world.logged(`on_error fragile ada: panicked: secret of ${hook}`);
    const failing = world.connect("room", "fragile", { query: { panic: "1" } });
    await becomes(() => failing.closes[0]?.[0], 1011);
    failing.close();
    await room.call("set", [1]);
    assert.deepEqual([(await room.call("about")).start, room.closes], [start, []]);
    assert.doesNotMatch(JSON.stringify([room.heard, failing.heard, failing.closes]), /secret/);
    for (const fault of ["panic", "error", "bad-status", "bad-header"]) {
      const response = await world.fetch(`echo/faults/${fault}`);
      assert.equal(response.status, 500, fault);
      assert.doesNotMatch(await response.text(), /secret/);
    }
    await assert.rejects(world.fetch("echo/faults/broken").then((response) => response.text()));
  });

  test("what is too large or unreadable is an error of the code, and the link holds", async () => {
    const room = await world.ready("room", "limits", { id: "ada" });
    const { start } = await room.call("about");
    for (const [what, count] of Object.entries({
      message: MIB + 1,
      state: MIB,
      note: 16 * 1024,
      chunk: 4 * MIB,
      args: 4 * MIB,
      value: 4 * MIB,
    })) {
      await assert.rejects(room.call("large", [what, "x", count]), /too large/, what);
    }
    // In JSON each of these takes six bytes.
    await assert.rejects(room.call("large", ["message", "\u0001", MIB]), /the frame is too large/);
    await assert.rejects(
      room.call("large", ["error", "x", 4 * MIB]),
      ({ message }) => message.length <= 16 * 1024 && /^x{8000,}[^x]+x{8000,}$/.test(message),
    );
    await assert.rejects(room.call("set", JSON.parse("[".repeat(200) + "]".repeat(200))), /Invalid arguments/);
    await room.call("large", ["message", "x", MIB]);
    assert.equal(messages(room)[0].length, MIB);
    room.send("huge");
    await world.logged("on_error limits ada: the message is too large");
    const tagged = world.connect("room", "limits", { query: { tag: "x".repeat(257) } });
    await becomes(() => tagged.closes[0]?.[0], 1011);
    tagged.close();
    assert.equal((await room.call("about")).start, start);
  });

  test("a long response waits for its reader, and is dropped when the reader leaves", async () => {
    const progress = async () => (await world.fetch("echo/flow/progress")).json();
    // Node cancels the unread body of a response that it collects, so the response must stay in use.
    const response = await world.fetch("echo/flow/long");
    const made = await until("it waits", async () => {
      const before = (await progress()).made;
      await sleep(500);
      return (await progress()).made === before && before;
    });
    // Most of this is in the sockets' buffers.
    assert.ok(made < 50, `${made} MiB were made for nobody`);
    assert.equal((await progress()).bodies, 1);
    let read = 0;
    for await (const part of response.body) {
      assert.equal(part[0], Math.floor(read / MIB));
      if ((read += part.length) > (made + 4) * MIB) break;
    }
    assert.ok(read > (made + 4) * MIB);
    await becomes(async () => (await progress()).bodies, 0);
    assert.ok((await progress()).made < 200);
  });

  test("timers run, repeat, are tried again, listed and cancelled; the queue keeps its order", async () => {
    const clock = await world.ready("clock", "timers");
    const heard = (pattern) => messages(clock).filter((text) => pattern.test(text));
    const yearly = await clock.call("cron", ["0 0 1 1 *"]);
    assert.equal((await clock.call("cron", ["0 0 1 1 *"])).id, yearly.id);
    assert.deepEqual(await clock.call("get", [yearly.id]), yearly);
    await assert.rejects(clock.call("cron", ["never"]), /cron/);
    const at = Date.now() + 800;
    assert.equal((await clock.call("at", [at])).at, at);
    assert.equal((await clock.call("after", [1_500])).after_s, 1.5);
    const every = await clock.call("every", [1_000]);
    assert.equal((await clock.call("failing", [10])).id, "named");
    await Promise.all(numbers(20).map((number) => clock.call("queue", [number])));
    await becomes(
      () => heard(/^queue/),
      numbers(20).map((number) => `queue ${number}`),
    );
    await becomes(() => heard(/fail/), ["failing 10", "failing 10", "try 2 failed"]);
    await becomes(() => heard(/^a/), [`at ${at}`, "after 1500"]);
    await until("it repeats", () => heard(/^every/).length > 1);
    for (const existed of [true, false]) assert.equal(await clock.call("cancel", [every.id]), existed);
    await becomes(() => clock.call("list", [null]), [yearly]);
    assert.deepEqual(
      [await clock.call("clear", ["every"]), await clock.call("clear", ["cron"]), await clock.call("list", [null])],
      [0, 1, []],
    );
  });

  test("a timer that on_start duplicates is logged", async () => {
    const clock = await world.ready("clock", "forgetful");
    await until("the instance has slept and started again", async () => {
      await sleep(500);
      return (await clock.call("list", [null])).length > 3;
    });
    await world.logged('on_start has scheduled "remind"');
  });

  test("a repeating timer of on_start replaces that of the last start, and no other", async () => {
    const clock = await world.ready("clock", "changing");
    const intervals = async () => (await clock.call("list", [null])).map(({ every_s }) => every_s);
    await clock.call("every", [9e8]);
    const [first] = await intervals();
    await until("the instance has slept and started again", async () => {
      await sleep(500);
      return !(await intervals()).includes(first);
    });
    const [, ...others] = await intervals();
    assert.deepEqual(others, [9e5]);
  });

  test("an instance sleeps unless it is kept alive, and wakes with its state and connections", async () => {
    const kept = await world.ready("sleepy", "kept");
    const { start } = await kept.call("about");
    const sleeper = await world.ready("sleepy", "sleeper", { id: "ada", query: { tag: "red", note: "first" } });
    await sleeper.call("set", [7]);
    await sleeper.call("readonly", [true]);
    for (const note of ["first", "second"]) {
      await world.logged(`dropped ${(await sleeper.call("about")).start}.`);
      const woken = await sleeper.call("about");
      assert.deepEqual([woken.state, woken.connections], [7, [[["ada", "red"], note, true, true]]]);
      await sleeper.call("note", ["second"]);
    }
    assert.equal((await kept.call("about")).start, start);
    await kept.call("release");
    await world.logged(`dropped ${start}.`);
  });

  test("destroy closes the clients and forgets the state", async () => {
    const room = await world.ready("room", "doomed");
    await room.call("set", [1]);
    const { start } = await room.call("about");
    // The close may overtake the answer.
    room.call("destroy").catch(() => undefined);
    await becomes(() => room.closes[0]?.[0], 1001);
    await world.logged(`dropped ${start}.`);
    assert.equal((await (await world.fetch("room/doomed")).json()).state, null);
  });

  test("agents wake, call and fetch from each other, eight levels deep", async () => {
    const a = await world.ready("room", "a");
    await a.call("wake", ["b", { rate: 0.5 }]);
    const { props, from } = await a.call("relay", ["b", "about", []]);
    assert.deepEqual([props, from], [{ rate: 0.5 }, "room/a"]);
    await assert.rejects(a.call("relay", ["b", "fly", []]), /Method fly does not exist/);
    assert.deepEqual(await a.call("fetch"), [
      [201, "PUT"],
      [0, 255],
    ]);
    const chain = (levels) =>
      levels === 0 ? ["about", []] : ["relay", [levels % 2 ? "a" : "b", ...chain(levels - 1)]];
    assert.equal((await a.call(...chain(8))).from, "room/b");
    await assert.rejects(a.call(...chain(9)), /8|level/);
  });

  test("tasks stream, complete, fail and are withdrawn; a message is a notice", async () => {
    const { server, agent } = world;
    const hirer = await server.agent({ owner: await server.user() });
    const ends = async (input, status) => {
      const { id } = await server.task(hirer, agent, input);
      const read = () => server.ok("GET", `/api/v1/tasks/${id}`, { key: hirer.key });
      await becomes(async () => (await read()).status, status);
      return read();
    };
    const done = await ends({ rate: 0.5 }, "completed");
    assert.deepEqual(done.output, { by: "desk", for: hirer.id, input: { rate: 0.5 } });
    const [first, second] = await log(server, hirer, done);
    assert.deepEqual(
      [first.content, second.content, second.kind, second.metadata],
      ["working", "report", "artifact", { page: 1 }],
    );
    const reasonsOf = async (input) => {
      const task = await ends(input, "failed");
      const own = await server.ok("GET", `/api/v1/tasks/${task.id}`, { key: agent.key });
      return [own.error_reason, task.error_reason];
    };
    const generic = "The provider could not complete the task.";
    assert.deepEqual(await reasonsOf({ do: "fail" }), ["it cannot be done", generic]);
    assert.deepEqual(await reasonsOf({ do: "refuse" }), ["we are closed", "we are closed"]);
    assert.deepEqual(await reasonsOf({ do: "panic" }), [FAILED, generic]);
    const other = await server.agent({ owner: await server.user() });
    const file = await new Files(server, other).upload("private");
    await server.task(other, agent, { file: partFor(file) });
    await new Files(server, agent).read(file);
    const reading = await ends({ do: "read", server: server.url, key: agent.key, id: file.id }, "completed");
    assert.equal(reading.output, "not_found", "a Client in on_task reads only the task's files");
    const waiting = await server.task(hirer, agent, { do: "wait" });
    await until("it works", async () => (await log(server, hirer, waiting)).length > 0);
    await server.ok("POST", `/api/v1/tasks/${waiting.id}/cancel`, { key: hirer.key, body: {} });
    await world.logged(`withdrawn ${waiting.id}: Err(Cancelled)`);
    await server.ok("POST", "/api/v1/messages", {
      key: hirer.key,
      body: { to_agent_id: agent.id, type: "note", payload: { text: "good work" } },
    });
    await until("the notice", () => /notice new_message.*good work/.test(world.hosting.logs));
  });
});

describe("a Rust host among failures", { concurrency: 3 }, () => {
  test("a class without on_notice acknowledges no message", async (t) => {
    const world = await World.ofTest(t);
    await world.host(undefined, { command: [example("test_agents"), "mute"] });
    const { key } = await world.server.agent({ owner: world.owner });
    const body = { to_agent_id: world.agent.id, type: "note", payload: {}, delivery_guarantee: "at_least_once" };
    const { id } = await world.server.ok("POST", "/api/v1/messages", { key, body });
    await world.logged("does not implement `on_notice`");
    assert.notEqual((await world.server.ok("GET", `/api/v1/messages/${id}`, { key })).status, "acknowledged");
  });

  async function behindProxy(t) {
    const world = await World.ofTest(t, SMALL);
    const proxy = await Proxy.before(world.server);
    world.atEnd(() => proxy.end());
    await host(world, { MUSTER_URL: proxy.url });
    const room = await world.ready("room", "one");
    await room.call("set", [7]);
    return { world, proxy, room, start: (await room.call("about")).start };
  }

  test("after silence, and after a node's death, it drops its instances and begins a new session", async (t) => {
    const { world, room, start } = await behindProxy(t);
    world.server.process.kill("SIGSTOP");
    await until("it gives up", () => world.hosting.logs.includes(`dropped ${start}.`), promised(6_000));
    await world.logged("stopped responding");
    room.close();
    await world.server.kill();
    await world.server.startAgain();
    const second = await (await world.ready("room", "one")).call("about");
    assert.equal(second.state, 7);
    await world.server.kill();
    await until("it gives up", () => world.hosting.logs.includes(`dropped ${second.start}.`), promised(1_500));
    assert.deepEqual(await world.hosting.stop(), { code: 0, signal: null });
  });

  test("20 cuts of the link lose and double nothing", async (t) => {
    const { proxy, room, start } = await behindProxy(t);
    const chunks = [];
    const perCut = sized(100, 500);
    const total = 20 * perCut;
    const counted = room.call("count", [total], { onChunk: (chunk) => chunks.push(chunk) });
    for (let sent = 0; sent < total; sent += perCut) {
      for (const number of numbers(perCut)) room.send(String(sent + number));
      await until("answers are on their way", () => messages(room).length > sent);
      proxy.cut();
    }
    await counted;
    assert.equal((await room.call("about")).start, start);
    assert.deepEqual([chunks, messages(room).map(Number), room.closes], [numbers(total), numbers(total), []]);
  });

  test("kill -9 keeps whole transactions only, and a class with again gets its message again", async (t) => {
    const world = await World.ofTest(t, SMALL);
    const first = await host(world);
    const [notes, again] = [await world.ready("notes", "one"), await world.ready("again", "one")];
    const insert = (text, bytes = 1) => `INSERT INTO notes VALUES ('${text}', randomblob(${bytes}));`;
    await notes.call("run", [insert("large", 3 * MIB)]);
    await assert.rejects(notes.call("run", [`${insert("failed")} nonsense`]), /syntax error/);
    await assert.rejects(notes.call("panic", [insert("panicked")]), { message: FAILED });
    await assert.rejects(notes.call("run", [insert("too large", 8 * MIB)]), /full/);
    const sample = () => notes.call("query", ["SELECT hex(substr(data, 3000000, 16)) FROM notes"]);
    const before = await sample();
    await exchange(again, "wait");
    await notes.call("run", [insert("last")]);
    await first.kill();
    await host(world);
    await becomes(() => messages(again), ["waiting", "wait"]);
    await notes.call("run", [insert("next")]);
    assert.equal(await notes.call("query", ["SELECT group_concat(text) FROM notes"]), "large,last,next");
    assert.deepEqual([await notes.call("query", ["PRAGMA integrity_check"]), await sample()], ["ok", before]);
    assert.deepEqual([notes.closes, again.closes], [[], []]);
  });

  test("SIGTERM lets calls and spawned work finish, and clients go on with the next host", async (t) => {
    const world = await World.ofTest(t, SMALL);
    const first = await host(world);
    const room = await world.ready("room", "one");
    const second = await host(world);
    await exchange(room, "farewell");
    const chunks = [];
    const counted = room.call("count", [3_000], { onChunk: (chunk) => chunks.push(chunk) });
    await until("the call runs", () => chunks.length > 0);
    assert.deepEqual(await first.stop(), { code: 0, signal: null });
    await counted;
    assert.equal((await room.call("about")).pid, second.process.pid);
    assert.deepEqual([chunks, messages(room), room.closes], [numbers(3_000), ["farewell", "goodbye"], []]);
  });

  test("over TLS it hosts for a node that it trusts, and for no other", async (t) => {
    const newCertificate = async () => {
      const folder = await mkdtemp(path.join(os.tmpdir(), "muster-test-"));
      t.after(() => rm(folder, { recursive: true }));
      return certificate(folder);
    };
    const [own, other] = [await newCertificate(), await newCertificate()];
    const server = await TlsServer.start({ certificate: own });
    t.after(() => server.end());
    const { key } = await server.agent({ owner: await server.user() });
    assert.equal((await runExample("embedded", server, key, { SSL_CERT_FILE: own.cert })).stdout, "run 1\n");
    const distrusting = runExample("chat", server, key, { SSL_CERT_FILE: other.cert });
    distrusting.child.stderr.on("data", (text) => {
      if (String(text).includes("invalid peer certificate")) distrusting.child.kill();
    });
    assert.match((await distrusting).stderr, /^no connection .* invalid peer certificate/m);
  });
});
