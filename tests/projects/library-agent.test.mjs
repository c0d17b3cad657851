// This library's own `Agent` does as Cloudflare's platform does, or refuses aloud.

import assert from "node:assert/strict";
import path from "node:path";
import { describe, test } from "node:test";
import { parseCronExpression } from "cron-schedule";
import { Agent, host } from "muster-agents";
import { random } from "../chaos/scenario.mjs";
import { range, rawClient } from "../harness/hosted-load.mjs";
import { Namespace } from "../../sdk/typescript/dist/hosted/remote.js";
import { AskError } from "../../sdk/typescript/dist/hosted/server-requests.js";
import { becomes, exchange, World } from "../harness/hosted-world.mjs";
import { library, messages } from "../harness/hosting.mjs";

const FILE = path.join(import.meta.dirname, "../hosted/programs/platform.mjs");
const ORIGIN = "http://page.test";

test("routingRetry repeats a failed start, but never a call", async () => {
  const requests = [];
  const ask = async ({ what }) => {
    requests.push(what);
    if (what === "call" || requests.length < 3) throw new AskError(`${what} failed`, true);
  };
  const stub = new Namespace({ ask }, "Probe").getByName("a", { routingRetry: { baseDelayMs: 0 } });
  await assert.rejects(stub.echo(), /call failed/);
  assert.deepEqual(requests, ["wake", "wake", "wake", "call"]);
});

describe("the library's Agent", () => {
  const world = World.ofSuite(
    () => world.host(FILE, { args: ["--listen", "0"] }),
    [`http.origins=["${ORIGIN}"]`, "limits.hosted_events_per_host_max=100"],
  );

  test("a class's fetch() decides on requests and handshakes, also behind the default export", async () => {
    const statuses = (url) => Promise.all(["", "?pass=open"].map(async (query) => (await fetch(url + query)).status));
    for (const url of [`${world.server.url}/agents/vault/a`, `${world.hosting.url}/hook`])
      assert.deepEqual(await statuses(url), [401, 200]);
    const refused = world.connect("vault", "a");
    await becomes(() => [refused.closes[0], refused.heard], [[4401, "Refused"], []]);
    assert.deepEqual((await world.ready("vault", "a", { query: { pass: "open" } })).state, { secret: 1 });
  });

  test("a helper named fetch gets no request: a host rejects a method, and a field fails the request", async () => {
    class WithHelper extends Agent {
      fetch(url) {
        return url;
      }
    }
    const options = { url: world.server.url, key: world.agent.key };
    assert.throws(() => host({ WithHelper }, options), /WithHelper.fetch\(\) would receive all requests/);

    const response = await world.fetch("scraper/a");
    assert.equal(response.status, 500);
    assert.doesNotMatch(await response.text(), /secret/);
    await world.logged("Scraper.fetch() would receive all requests");
  });

  test("open streams hold no handler's slot", async () => {
    const streams = await Promise.all(range(150).map(() => world.fetch("probe/streams")));
    assert.ok(streams.every(({ ok }) => ok));
    assert.equal(await (await world.ready("probe", "streams")).call("count"), 1);
    await Promise.all(streams.map(({ body }) => body.cancel()));
  });

  test("SQL keeps values, and what nests too deeply fails alone", async () => {
    const probe = await world.ready("probe", "sql");
    const query = (...args) => probe.call("query", args);
    const deepest = [
      ["SELECT ? LIKE ?", "a".repeat(999), "%a".repeat(500)],
      [`SELECT 1${" * 1".repeat(498)}`],
      [`SELECT 1${" UNION SELECT 1".repeat(499)}`],
      ["SELECT json_valid(?)", "[".repeat(999) + "]".repeat(999)],
    ];
    for (const args of deepest) assert.deepEqual(await query(...args), [[1]]);
    const refused = [
      ["SELECT 'a' LIKE ?", "a%".repeat(20_000)],
      [`SELECT 1${" + 1".repeat(5_000)}`],
      ["PRAGMA hard_heap_limit = 1"],
      ["SELECT ?, ?", 1],
      ["SELECT ?; SELECT 1", 1],
    ];
    for (const args of refused) await assert.rejects(query(...args), /SQL query failed/);
    assert.deepEqual(
      await query("SELECT 0; SELECT ?, ? / ?, ?, CAST(? AS TEXT); -- end", "\ufeffa\0b", 5, 2, true, 2 ** 53 - 1),
      [["\ufeffa\0b", 2.5, 1, "9007199254740991.0"]],
    );
  });

  test("in a database without Muster's application id, whole numbers go on binding as integers", async () => {
    const [older, newer] = [await world.ready("probe", "older"), await world.ready("probe", "newer")];
    for (const probe of [older, newer]) await probe.call("query", ["CREATE TABLE t (v)"]);
    await older.call("query", ["PRAGMA application_id = 0"]);
    await world.hosting.stop().then(() => world.host(FILE));
    assert.deepEqual(
      (await Promise.all([older, newer].map((probe) => probe.call("query", ["SELECT 'u' || ?", 5])))).flat(2),
      ["u5", "u5.0"],
    );
  });

  test("no call comes between the read and the write of a key", async () => {
    const probe = await world.ready("probe", "keys");
    assert.deepEqual(
      await Promise.all(range(50).map(() => probe.call("count"))),
      range(50).map((n) => n + 1),
    );
  });

  test("a sleeping instance throws, what it loses is logged, and `hibernate: false` keeps one awake", async () => {
    const insomniac = await world.ready("insomniac", "a");
    assert.equal(await exchange(insomniac, "go"), "message 1");
    (await world.ready("sleeper", "a")).send("go");
    for (const text of ["3 late calls threw", "changed this.state without", "changed connection.state without"])
      await world.logged(text);
    assert.equal(await exchange(insomniac, "go"), "message 2");
  });

  test("a scheduled method that does not end, and an Error in the state, are logged", async () => {
    await world.fetch("insomniac/hung");
    for (const text of ["hang() has been running for", "an Error in it loses its message"]) await world.logged(text);
  });

  test("an option that only Cloudflare enforces is named", async () => {
    await world.logged("hungScheduleTimeoutSeconds has no");
  });

  test("stubs clone, turns are not depth, and a missing payload is undefined", async () => {
    const probe = await world.ready("probe", "talker-0");
    assert.deepEqual(await probe.call("clones"), [true, 201, "x", "DataCloneError"]);
    await Promise.all([probe.call("turn", [0]), probe.call("withoutPayload")]);
    await becomes(() => messages(probe).sort(), ["all turns", "got default", "got null"]);
  });

  test("cron expressions mean what they mean to the SDK", async () => {
    process.env.TZ = "UTC";
    const [probe, dice] = [await world.ready("probe", "cron"), random(1)];
    const fields = [
      ["0", "0/15", "*/7", "5-50/9,1"],
      ["*", "9", "*/25"],
      ["*", "*/1", "1-31", "*/2", "13,28"],
      ["*", "FEB-nov/3", "*/5"],
      ["*", "*/1", "0-6", "1-7", "7-4", "sun-tue", "fri-sun", "*/3", "3"],
    ];
    for (const cron of [
      "@minutely",
      "@WEEKLY",
      "30 0 9 */1 * 3",
      ...range(100).map(() => fields.map((forms) => dice.pick(forms)).join(" ")),
    ]) {
      const expected = () => parseCronExpression(cron).getNextDate().getTime() / 1_000;
      const [before, got, after] = [expected(), await probe.call("nextRun", [cron]), expected()];
      assert.ok(got === before || got === after, `${cron}: ${got} for ${before}`);
    }
    await world.logged("0/15 means only 0");
  });

  test("a message of 16 MiB passes, and the next is read while its handler runs", async () => {
    const probe = await world.ready("probe", "large");
    assert.equal((await exchange(probe, "x".repeat(16 * 2 ** 20))).length, 16 * 2 ** 20);
    assert.equal(await exchange(probe, "stop"), "stop");
  });

  test("a client that falls behind gets the last of many large states", async () => {
    const slow = await rawClient(`${world.server.ws}/agents/probe/states`);
    let last;
    slow.on("message", (data) => (last = JSON.parse(data).state?.step)).pause();
    await (await world.ready("probe", "states")).call("edit", [30]);
    slow.resume();
    await becomes(() => [last, slow.code], [30, undefined]);
  });

  test("a preflight allows credentials for a listed origin, and only for agents", async () => {
    const allows = async ([route, origin]) =>
      (
        await fetch(world.server.url + route, {
          method: "OPTIONS",
          headers: { origin, "access-control-request-method": "POST" },
        })
      ).headers.has("access-control-allow-credentials");
    assert.deepEqual(
      await Promise.all(
        [
          ["/agents/probe/a", ORIGIN],
          ["/agents/probe/a", "http://other.test"],
          ["/api/v1/tasks", ORIGIN],
        ].map(allows),
      ),
      [true, false, false],
    );
  });

  test("a host whose SQLite has trapped exits, and one under Bun goes on", async () => {
    (await world.ready("probe", "trap")).call("overflow").catch(() => undefined);
    await becomes(() => world.hosting.process.exitCode, 70);
    const bun = path.join(import.meta.dirname, "node_modules/.bin/bun");
    await world.host(FILE, { command: [bun, library, FILE, "--public"] });
    assert.equal(await (await world.ready("probe", "keys")).call("count"), 51);
  });
});
