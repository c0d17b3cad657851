// Channels in the TypeScript library, where connections break, readers are slow and keys end.

import assert from "node:assert/strict";
import { describe, test } from "node:test";
import { build } from "esbuild";
import { Client, Worker } from "muster-agents";
import { launchBrowser } from "../harness/browser.mjs";
import { Proxy } from "../harness/proxy.mjs";
import { App, onApp } from "../harness/realtime.mjs";
import { until } from "../harness/server.mjs";
import { query } from "../harness/stored.mjs";

const HISTORY = { history_messages: 1_000, history_ms: 600_000 };

describe("channels in the TypeScript library", () => {
  const world = onApp();

  /** Returns a new app with one agent, and a client of that agent. */
  async function setUp(url = world.server.url) {
    const app = await App.make(world.server);
    const agent = await world.server.agent({ owner: app.owner, price: "0" });
    await app.owned("PATCH", "", { agents: [agent.id] });
    await app.namespace("kept/", HISTORY);
    return { app, agent, client: new Client({ url, key: agent.key }) };
  }

  async function subscribe(t, client, channel, options) {
    const subscription = await client.subscribe(channel, options);
    t.after(() => subscription.close());
    return subscription;
  }

  async function proxyOf(t) {
    const proxy = await Proxy.before(world.server);
    t.after(() => proxy.end());
    return proxy;
  }

  const read = async (subscription) => (await subscription.next()).value;
  const connectionCount = async (app) => (await app.call("GET", "/usage")).body.concurrentNow;

  test("a subscription continues after its node was killed, or says that it cannot", async (t) => {
    const { client } = await setUp();
    const kept = await subscribe(t, client, "kept/news");
    const unkept = await subscribe(t, client, "news");
    const tolerant = await subscribe(t, client, "news", { gaps: true });
    assert.deepEqual(await client.publish("kept/news", "before"), { seq: 1 });

    await world.server.kill();
    const publishing = client.publish("kept/news", "during");
    await world.server.startAgain();
    await publishing;
    await client.publish("kept/news", "after");

    for (const data of ["before", "during", "after"]) assert.equal((await read(kept)).data, data);
    await assert.rejects(read(unkept), { name: "MessagesMissed", details: { reason: "no_history" } });
    assert.equal((await read(tolerant)).reason, "no_history");
    assert.deepEqual(await client.publish("news", "live"), { seq: null });
    assert.equal((await read(tolerant)).data, "live");
  });

  test("a plain peer gets what it missed after a node without a cluster was killed", async (t) => {
    const { app, client } = await setUp();
    await (await app.peer("page")).join("kept/news");
    await until("the position is stored", () => query(world.server, "SELECT seq FROM app_positions"));

    await world.server.kill();
    await world.server.startAgain();
    await client.publish("kept/news", "missed");
    const back = await app.peer("page");
    t.after(() => back.close());
    await back.join("kept/news");
    assert.equal((await back.next("message")).data, "missed");
  });

  test("a slow reader is disconnected, and then catches up from the history", async (t) => {
    const { app, client } = await setUp();
    const subscription = await subscribe(t, client, "kept/large");
    const text = "x".repeat(64_000);
    for (let n = 0; n < 270; n += 1) await client.publish("kept/large", text);
    await until("the connection is closed", async () => (await connectionCount(app)) === 0);

    for (let seq = 1; seq <= 270; seq += 1) assert.equal((await read(subscription)).seq, seq);
  });

  test("a request whose outcome is unknown is repeated", async (t) => {
    const proxy = await proxyOf(t);
    const { client } = await setUp(proxy.url);
    const cutAtNextRequest = () => {
      proxy.passes = (data) => {
        if (data.includes("/api/v1/version")) return true;
        proxy.passes = () => true;
        proxy.cut();
        return false;
      };
    };

    cutAtNextRequest();
    assert.deepEqual(await client.publish("kept/news", 1), { seq: 1 });
    cutAtNextRequest();
    assert.deepEqual(await client.publish("news", 1), { seq: null });
    cutAtNextRequest();
    await assert.rejects(client.sendToPeer("ada", 1), { name: "NotFound", code: "peer_not_found" });
  });

  test("a reserved channel raises the same class in a subscription as in a request", async () => {
    const { client } = await setUp();
    const expected = { name: "Unauthorized", code: "channel_reserved" };
    await assert.rejects(client.subscribe("_system/a"), expected);
    await assert.rejects(client.publish("_system/a", 1), expected);
  });

  test("leaving the loop or aborting frees the connection", async (t) => {
    const { app, agent, client } = await setUp();
    const controller = new AbortController();
    const aborted = await subscribe(t, client, "news", { signal: controller.signal });
    const subscription = await client.subscribe("news");
    assert.deepEqual(await client.peers("news"), [
      { id: `agent-${agent.id}`, metadata: { name: "Agent", capabilities: ["code"] } },
    ]);

    await client.publish("news", "last");
    for await (const message of subscription) if (message.data === "last") break;
    controller.abort();
    await assert.rejects(read(aborted), { name: "AbortError" });
    await until("both connections are closed", async () => (await connectionCount(app)) === 0);
  });

  test("a subscription ends with the reason why its key no longer works", async (t) => {
    const unbound = await setUp();
    const first = await subscribe(t, unbound.client, "news");
    await unbound.app.owned("PATCH", "", { agents: [] });
    await assert.rejects(read(first), /muster app bind/);
    await assert.rejects(unbound.client.subscribe("news"), /muster app bind/);
    await assert.rejects(unbound.client.publish("news", 1), /muster app bind/);

    const revoked = await setUp();
    const second = await subscribe(t, revoked.client, "news");
    const asOwner = { token: revoked.app.owner.token };
    const keysPath = `/api/v1/agents/${revoked.agent.id}/credentials`;
    const [key] = await world.server.ok("GET", keysPath, asOwner);
    await world.server.ok("DELETE", `${keysPath}/${key.id}`, asOwner);
    await assert.rejects(read(second), { name: "Unauthorized", message: /rejected this key/ });

    const removed = await setUp();
    const third = await subscribe(t, removed.client, "news");
    await removed.app.call("DELETE", `/peers/agent-${removed.agent.id}`);
    await assert.rejects(read(third), { code: "disconnected" });
  });

  test("a browser replies to a worker's publication, and the handler answers", async (t) => {
    const { app, agent } = await setUp();
    const client = new Client({ url: world.server.url, key: (await world.server.agent({ owner: app.owner })).key });
    const worker = new Worker({ url: world.server.url, key: agent.key });
    worker.task("draft", (task) => task.publish("kept/inbox", task.text));
    worker.on("direct", { peers: true }, async (task) => {
      const peers = (await task.peers("kept/inbox")).map(({ id }) => id);
      await task.sendToPeer(task.peer, [task.input.data, task.sender, task.peerMetadata, peers]);
    });
    const serving = worker.serve();
    t.after(() => (worker.stop(), serving));

    const stdin = { contents: 'export * from "muster-agents/client"', resolveDir: import.meta.dirname };
    const { outputFiles } = await build({ stdin, bundle: true, write: false, globalName: "bundle", tsconfigRaw: {} });
    const browser = await launchBrowser();
    t.after(() => browser.close());
    const page = await browser.newPage();
    await page.goto(`file://${import.meta.dirname}`);
    await page.addScriptTag({ content: outputFiles[0].text });
    await (await client.submit("draft", "Tides")).result();

    const answer = await page.evaluate(
      async (options) => {
        const inbox = await new globalThis.bundle.Client(options).subscribe("kept/inbox", { last: 1, direct: true });
        for await (const event of inbox) {
          if (event.type === "direct") return event.data;
          await inbox.sendToPeer(event.from, `${event.data}: approved`);
        }
      },
      { url: world.server.url, key: app.token("ada", { peerMetadata: { role: "editor" } }) },
    );
    assert.deepEqual(answer, ["Tides: approved", null, { role: "editor" }, ["ada"]]);
  });
});
