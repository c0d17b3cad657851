// The hooks of an agent in JavaScript: when they run, what they decide, and what becomes of their mistakes.

import assert from "node:assert/strict";
import { once } from "node:events";
import { describe, test } from "node:test";
import WebSocket from "ws";
import { becomes, exchange, SMALL, World } from "../harness/hosted-world.mjs";
import { DEAD_SOCKET, frames, messages } from "../harness/hosting.mjs";
import { sleep, until } from "../harness/server.mjs";
import { sized } from "../harness/size.mjs";

/** At full size the host is left to its default. */
const SLEEP_AFTER_MS = sized(2_000, 30_000);

const assertNoLeak = (...told) => assert.doesNotMatch(JSON.stringify(told), /secret|\.m?js/);

describe("hooks of hosted agents", { concurrency: true }, () => {
  const world = World.ofSuite(() => world.host("hooks.mjs", { env: sized({ SLEEP_AFTER_MS }, {}) }), SMALL);
  const lines = (text) => world.hosting.logs.split("\n").filter((line) => line.includes(text));

  test("the host warns if onConnect rejects a client that has been sent the state", async () => {
    const finished = world.connect("late-guard", "1000");
    await becomes(() => finished.closes[0]?.[0], 1000);
    finished.close();
    assert.deepEqual(lines("LateGuard.onConnect"), []);

    world.connect("late-guard", "4001");
    await world.logged("LateGuard.onConnect has closed a connection");
  });

  test("clients call only what is marked callable", async () => {
    const caller = await world.ready("counter", "marks");
    for (const name of ["notForClients", "destroy", "setState"])
      await assert.rejects(caller.call(name), { message: `Method ${name} is not callable` });
    for (const name of ["constructor", "__proto__", "state"])
      await assert.rejects(caller.call(name), { message: `Method ${name} does not exist` });
    assert.equal(await caller.call("whoAsks"), caller.id);
  });

  test("a stream may outlive its method, ends with a throw, and closes when its caller goes", async () => {
    const caller = await world.ready("streamer", "streams");
    const chunks = [];
    const onChunk = (chunk) => chunks.push(chunk);
    assert.deepEqual((await caller.call("describe")).later, {
      streaming: true,
      description: "Ends after it has returned",
    });
    assert.equal(await caller.call("later", [], { onChunk }), 2);
    await world.logged("stream said true true false false false");
    await assert.rejects(caller.call("broken", [], { onChunk }), { message: "it broke" });
    assert.deepEqual(chunks, [1, 1]);
    await assert.rejects(caller.call("endless", [], { onChunk: () => caller.close() }));
    await world.logged("the endless stream ended");
  });

  test("a response waits for a slow reader, and is cancelled when the reader leaves", async () => {
    const watcher = await world.ready("streamer", "slow");
    const response = await world.fetch("streamer/slow");
    await sleep(5_000);
    assert.ok((await watcher.call("produced")) < 32);
    assert.equal((await response.arrayBuffer()).byteLength, 48 * 1024 * 1024);
    await (await world.fetch("streamer/left")).body.cancel();
    await world.logged("left cancelled, aborted true");
  });

  test("a client that leaves during onMessage causes one onClose and no error", async () => {
    const leaving = await world.ready("witness", "room", { id: "hasty" });
    await exchange(leaving, "work");
    leaving.close(4321, "bye");
    await world.logged("onMessage hasty");
    await world.logged("onClose hasty");
    assert.deepEqual(lines("hasty").sort(), ["onClose hasty 4321 bye true", "onConnect hasty", "onMessage hasty"]);
  });

  test("a client that leaves while there is no host causes hooks only if it has sent a message", async (t) => {
    const own = await World.ofTest(t);
    assert.deepEqual(await (await own.host("hooks.mjs")).stop(), { code: 0, signal: null });
    async function visit(id, message) {
      const socket = new WebSocket(`${own.server.ws}/agents/witness/room?_pk=${id}`);
      await once(socket, "open");
      if (message) socket.send(message);
      socket.close();
      await once(socket, "close");
    }

    await visit("silent");
    await visit("gone", "anybody?");
    await visit("back", "anybody?");
    const reconnected = own.connect("witness", "room", { id: "back" });
    await own.host("hooks.mjs");
    for (const line of ["onMessage gone", "onClose gone", "onMessage back"]) await own.logged(line);
    await until("the reconnected client is greeted", () => reconnected.identified);
    assert.doesNotMatch(own.hosting.logs, /silent/);
    assert.doesNotMatch(own.server.logs, /dropped the messages/);
  });

  test("a quiet instance sleeps and wakes with its connections' state and tags, unless it is kept alive", async () => {
    const kept = await world.ready("sleeper", "kept");
    await kept.call("stay");
    const { starts } = JSON.parse(await exchange(kept, "?"));
    await sleep(1_000);
    const begun = Date.now();
    const quiet = await world.ready("sleeper", "quiet");
    await until("it sleeps", () => lines("quiet sleeps").length > 0, 90_000);
    assert.ok(Date.now() - begun >= SLEEP_AFTER_MS);
    assert.deepEqual(JSON.parse(await exchange(quiet, "?")), { starts: 2, user: "ada", tags: [quiet.id, "blue"] });
    assert.equal(JSON.parse(await exchange(kept, "?")).starts, starts);
    assert.deepEqual(quiet.closes, []);
  });

  test("the states of an instance and of its connections are the same before and after sleep", async () => {
    const [early] = await Promise.all(["early", "late"].map((id) => world.ready("keeper", "values", { id })));
    const expected = [
      "{ at: '1970-01-01T00:00:00.000Z', ratio: null }",
      "{ roles: Set(1) { 'editor' }, id: 1152921504606846976n, at: 1970-01-01T00:00:00.000Z }",
      "{ name: '\\ud83d' }",
    ];
    assert.deepEqual(await early.call("keep"), expected);
    await world.logged("values sleeps with its states");
    assert.deepEqual(await early.call("show"), expected);
  });

  test("a readonly client changes the state neither directly nor by a call", async () => {
    const errors = [];
    const viewer = await world.ready("echo", "viewers", {
      query: { readonly: "1" },
      onStateUpdateError: (error) => errors.push(error),
    });
    await (await world.ready("echo", "viewers")).call("write", ["true"]);
    viewer.setState("false");
    await assert.rejects(viewer.call("write", ["false"]), { message: "Connection is readonly" });
    assert.deepEqual([errors, viewer.state], [["Connection is readonly"], "true"]);
  });

  test("tags, broadcast without the sender and a connection without protocol reach only the chosen", async () => {
    const red = await world.ready("echo", "tags", { query: { tag: "red" } });
    const plain = await world.ready("echo", "tags");
    const device = world.connect("echo", "tags", { query: { raw: "1" } });
    await exchange(device, "here");
    plain.send("tagged red");
    plain.send("all others");
    await plain.call("write", [1]);
    for (const each of [red, plain, device]) each.send("end");
    await becomes(
      () => [red, plain, device].map(messages),
      [["tagged red", "all others", "end"], ["end"], ["here", "all others", "end"]],
    );
    assert.deepEqual([red.state, frames(device)], [1, []]);
    const overlong = world.connect("echo", "tags", { query: { tag: "x".repeat(257) } });
    await becomes(() => overlong.closes[0]?.[0], 1011);
    overlong.close();
  });

  test("code finds connections by id, locks and unlocks them, and counts who is left", async () => {
    const [admin, guest] = await Promise.all(["admin", "guest"].map((id) => world.ready("lobby", "hall", { id })));
    await admin.call("lock", ["guest", true]);
    guest.setState("locked");
    await until("it is refused", () => frames(guest).includes("cf_agent_state_error"));
    await admin.call("lock", ["guest", false]);
    guest.setState("free");
    await becomes(() => admin.state, "free");
    guest.close();
    await becomes(() => messages(admin), ["1 left"]);
  });

  test("a client that reconnects closes its old connection first, and a rejected client closes nothing", async () => {
    const old = await world.ready("register", "desk", { id: "ada", ...DEAD_SOCKET });
    const banned = world.connect("register", "desk", { id: "ada", query: { banned: "1" } });
    await becomes(() => banned.closes[0]?.[0], 4003);
    assert.deepEqual(await old.call("history"), ["open ada"]);

    const current = await world.ready("register", "desk", { id: "ada" });
    await becomes(() => old.closes[0]?.[0], 4409);
    assert.deepEqual(await current.call("history"), ["open ada", "close ada 4409", "open ada"]);
  });

  test("a stranger who knows the id of a live connection is turned away", async () => {
    const ada = await world.ready("register", "hall", { id: "ada" });
    const stranger = world.connect("register", "hall", { id: "ada" });
    await becomes(() => stranger.closes[0]?.[0], 4409);
    assert.deepEqual([await ada.call("history"), ada.closes, stranger.heard], [["open ada"], [], []]);
  });

  test("an onConnect that waits for the close delays neither onClose nor a reconnect", async () => {
    const watcher = await world.ready("register", "porch", { id: "watcher" });
    world.connect("register", "porch", { id: "ada", query: { linger: "1" }, ...DEAD_SOCKET });
    await becomes(() => watcher.call("history"), ["open watcher", "open ada"]);

    await world.ready("register", "porch", { id: "ada" });
    assert.deepEqual(await watcher.call("history"), ["open watcher", "open ada", "close ada 4409", "open ada"]);
  });

  test("an onStart that throws twice is tried again while the client waits", async () => {
    const waiting = await world.ready("thrower", "onStart");
    await becomes(() => lines("onError with 1: secret of onStart").length, 2);
    assert.deepEqual(waiting.closes, []);
    assertNoLeak(waiting.heard);
  });

  for (const hook of ["getConnectionTags", "shouldConnectionBeReadonly", "shouldSendProtocolMessages", "onConnect"]) {
    test(`a throw in ${hook} goes to onError and closes with 1011`, async () => {
      const refused = world.connect("thrower", hook);
      await becomes(() => refused.closes[0]?.[0], 1011);
      refused.close();
      await world.logged(`onError with 2: secret of ${hook}`);
      assert.equal(refused.heard.length > 0, hook === "onConnect");
      assertNoLeak(refused.heard, refused.closes);
    });
  }

  test("a throw in onMessage or onStateChanged goes to onError, and the socket stays", async () => {
    for (const [hook, count] of [
      ["onMessage", 2],
      ["onStateChanged", 1],
    ]) {
      const staying = await world.ready("thrower", hook);
      staying.send("hi");
      staying.setState(1);
      await world.logged(`onError with ${count}: secret of ${hook}`);
      assert.equal(await staying.call("write", [2]), 2);
      assert.deepEqual(staying.closes, []);
      assertNoLeak(staying.heard);
    }
  });

  test("a throw in onClose is only logged, and one in onRequest is a 500 that says nothing", async () => {
    (await world.ready("thrower", "onClose")).close();
    await world.logged("thrower/onClose: Error: secret of onClose");
    const response = await world.fetch("thrower/onRequest");
    assert.equal(response.status, 500);
    assertNoLeak(await response.text(), [...response.headers]);
    await world.logged("onError with 1: secret of onRequest");
    assert.doesNotMatch(world.hosting.logs, /onError.*onClose/);
  });

  test("what a validator throws reaches the agent's code, but not a client that writes", async () => {
    const writer = await world.ready("thrower", "validateStateChange");
    writer.setState(1);
    await becomes(() => writer.state, 0);
    assertNoLeak(writer.heard);
    await assert.rejects(writer.call("write", [1]), { message: "secret of validateStateChange" });
  });

  test("a socket that breaks the rules is reported to onError, then to onClose", async () => {
    const socket = new WebSocket(`${world.server.ws}/agents/witness/rules?_pk=rude`);
    await once(socket, "message");
    socket.send(Buffer.from([0xff]), { binary: false });
    await world.logged("onClose rude");
    assert.match(lines("rude").join(), /^onConnect rude,onError rude true,onClose rude .*false$/);
  });

  test("a class with both names of the state hook does not start", async () => {
    const waiting = world.connect("both-names", "any");
    await world.logged("Define onStateChanged or onStateUpdate, not both");
    waiting.close();
    assert.deepEqual(waiting.heard, []);
  });

  test("what the link cannot carry throws in the code that sends it", async () => {
    const caller = await world.ready("careless", "limits");
    const problems = {
      text: /message is larger/,
      bytes: /message is larger/,
      escapes: /as JSON, is larger/,
      state: /state is larger/,
      noState: /not a JSON value/,
      connectionState: /larger than 16384/,
      code: /1006 is not a close code/,
      reason: /reason is larger/,
      result: /result is larger/,
      bigint: /result has a BigInt at "id".*String\(value\)/,
      bigintState: /state has a BigInt at "id"/,
      bigintPayload: /timer has a BigInt at "payload"/,
      setInState: /the Set at "members" would become \{\}/,
      functionInConnection: /Could not serialize/,
      payload: /payload/,
    };
    for (const [what, problem] of Object.entries(problems))
      await assert.rejects(caller.call("attempt", [what]), problem);
    assert.equal(await caller.call("attempt", ["surrogate"]), "\ufffd");
    assert.deepEqual([messages(caller), caller.state], [["a\ufffd \\ud83d 😀"], "\ufffd"]);
    await caller.call("attempt", ["largest"]);
    assert.equal(messages(caller)[1].length, 1024 * 1024);
    assert.deepEqual([caller.closes, lines("no connection")], [[], []]);
  });

  test("messages come back whole at each size where the link's framing changes", async () => {
    const speaker = await world.ready("echo", "sizes");
    for (const least of [30, 65_440]) {
      for (let length = least; length < least + 80; length += 1) {
        const text = "ü".padEnd(length, "abc");
        assert.equal(await exchange(speaker, text), text);
      }
    }
  });

  test("stray exceptions are logged with their instance, and the host goes on", async () => {
    const caller = await world.ready("careless", "strays");
    await caller.call("stray");
    await world.logged("careless/strays: Error: a stray rejection");
    await world.logged("careless/strays: Error: a stray exception");
    await caller.call("stray");
  });
});
