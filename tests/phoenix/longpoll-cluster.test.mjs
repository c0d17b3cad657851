// Clients that poll, behind a load balancer that gives each request to the next node.

import assert from "node:assert/strict";
import http from "node:http";
import { after, describe, test } from "node:test";
import { gzipSync } from "node:zlib";
import { Line } from "../harness/bare.mjs";
import { FIXED_OWNERS, onCluster } from "../harness/cluster.mjs";
import { connectByPolling, Poller, sendBy } from "../harness/longpoll.mjs";
import { collect, join, push, VERSIONS } from "../harness/phoenix.mjs";
import { Server, sleep, until } from "../harness/server.mjs";
import { range } from "../harness/streams.mjs";
import { took } from "../harness/time.mjs";

const WINDOW_MS = 2_000;

/** Passes requests on in rotation; counts them. */
class RoundRobin extends Server {
  requests = 0;

  static async start(nodes) {
    const front = new RoundRobin();
    front.balancer = http.createServer((request, response) => {
      const { hostname, port } = new URL(nodes[front.requests++ % nodes.length].url);
      const onward = http.request(
        { hostname, port, path: request.url, method: request.method, headers: request.headers },
        (answer) => {
          response.writeHead(answer.statusCode, answer.headers);
          answer.pipe(response);
        },
      );
      onward.on("error", () => response.destroy());
      response.on("close", () => onward.destroy());
      request.pipe(onward);
    });
    await new Promise((done) => front.balancer.listen(0, "127.0.0.1", done));
    front.url = `http://127.0.0.1:${front.balancer.address().port}`;
    front.ws = front.url.replace("http", "ws");
    return front;
  }

  end() {
    this.balancer.closeAllConnections();
    this.balancer.close();
  }
}

describe("long-polling through all nodes in rotation", () => {
  const world = onCluster({ balancer: false, set: [FIXED_OWNERS, `limits.longpoll_window_ms=${WINDOW_MS}`] });
  const balancers = [];
  const balanced = async () => {
    const front = await RoundRobin.start(world.nodes);
    balancers.push(front);
    return front;
  };
  after(() => balancers.forEach((front) => front.end()));

  for (const version of VERSIONS) {
    test(`phoenix ${version} joins, emits and reads as over one node`, { timeout: 120_000 }, async () => {
      const { user, provider, task } = await world.cast(world.one);
      const front = await balanced();
      sendBy(version);
      const [mine, theirs] = [
        await connectByPolling(version, front.url, "/socket/agent", { api_key: provider.key }),
        await connectByPolling(version, front.url, "/socket/hirer", { api_key: user.token }),
      ];
      world.open.push(
        () => mine.disconnect(),
        () => theirs.disconnect(),
      );
      const agent = mine.channel(`agent:${provider.id}`, {});
      const reader = theirs.channel(`task_stream:${task.id}`, {});
      const chunks = collect(reader, "stream.chunk");
      assert.deepEqual([(await join(agent)).status, (await join(reader)).status], ["ok", "ok"]);
      for (const n of range(1, 10)) {
        const { status, response } = await push(agent, "task.stream_chunk", { task_id: task.id, content: `${n}` });
        assert.deepEqual([status, response.seq], ["ok", n]);
      }
      await until("all has come", () => chunks.length >= 10);
      assert.deepEqual(
        chunks.map(({ content }) => content),
        range(1, 10).map(String),
      );
      const before = front.requests;
      const [ms] = await took(() => sleep(1.5 * WINDOW_MS));
      const requestsMax = 2 * (3 + ms / WINDOW_MS);
      assert.ok(
        front.requests - before <= requestsMax,
        `${front.requests - before} requests of two clients in ${ms} ms`,
      );
      assert.equal(agent.state, "joined");
    });
  }

  test("the session's node alone decides whose it is, and a token names no address", async () => {
    const [agent, other] = [await world.one.agent({ name: "Mine" }), await world.one.agent({ name: "Other" })];
    const poller = await Poller.open(world.one, "/socket/agent/longpoll", { api_key: agent.key });
    assert.match(poller.token, /^[\w-]{43}\.n1$/);
    const there = (token, key = agent.key, mount = "/socket/agent") => {
      const query = new URLSearchParams({ vsn: "2.0.0", api_key: key, token });
      return world.two.request("GET", `${mount}/longpoll?${query}`);
    };
    assert.equal((await there(poller.token)).body.status, 204, "nothing has come within the window");
    for (const [what, token, key, mount] of [
      ["another's credential", poller.token, other.key],
      ["another secret", poller.token.replace(/.\./, (end) => (end === "A." ? "Q." : "A."))],
      ["another node", poller.token.replace("n1", "n3")],
      ["no node", poller.token.replace("n1", "n9")],
      ["a token without a node", poller.token.split(".")[0]],
    ]) {
      const answer = await there(token, key, mount);
      assert.deepEqual([answer.status, answer.body.status], [200, 410], what);
      assert.notEqual(answer.body.token, poller.token, what);
    }
  });

  test("every node reads packed and encoded messages, and answers 410 to one too large to forward", async () => {
    const agent = await world.one.agent({ name: "Packing" });
    const poller = await Poller.open(world.one, "/socket/agent/longpoll", { api_key: agent.key });
    const at = `/socket/agent/longpoll?${new URLSearchParams({ vsn: "2.0.0", api_key: agent.key, token: poller.token })}`;
    const beat = (ref) => JSON.stringify([null, ref, "phoenix", "heartbeat", {}]);
    const written = {
      gzip: [gzipSync(beat("gzip")), { "content-encoding": "gzip" }],
      mark: [`\ufeff${beat("mark")}`],
      "UTF-16": [Buffer.from(`\ufeff${beat("UTF-16")}`, "utf16le")],
      plain: [beat("plain"), { "content-encoding": "none" }],
    };
    const heard = [];
    for (const node of [world.one, world.two]) {
      for (const [what, [raw, headers]] of Object.entries(written)) {
        const posted = await node.request("POST", at, { raw, headers });
        assert.deepEqual([posted.status, posted.body?.status], [200, 200], `${what}: ${posted.text}`);
        heard.push(...(await world.one.request("GET", at)).body.messages);
      }
    }
    assert.deepEqual(
      heard.map((message) => JSON.parse(message)[1]),
      [...Object.keys(written), ...Object.keys(written)],
    );
    const large = 1_024 * 1_024 + 1;
    const packed = await world.two.request("POST", at, {
      raw: gzipSync(" ".repeat(large)),
      headers: { "content-encoding": "gzip" },
    });
    assert.deepEqual([packed.status, packed.body?.status], [200, 410], packed.text);
    const line = await Line.open({ port: Number(new URL(world.two.url).port) });
    line.write(`POST ${at} HTTP/1.1\r\nHost: x\r\nContent-Length: ${large}\r\n\r\n`);
    const announced = await line.answer();
    assert.deepEqual([announced.status, JSON.parse(announced.body).status], [200, 410]);
    line.end();
    assert.equal(
      (await world.two.request("POST", at, { raw: "no JSON", headers: { "content-encoding": "gzip" } })).status,
      400,
    );
  });

  test("a dead node's session gets 410 and a new token, and repeated requests for it are slowed", {
    timeout: 120_000,
  }, async () => {
    const agent = await world.one.agent({ name: "Orphan" });
    const poller = await Poller.open(world.three, "/socket/agent/longpoll", { api_key: agent.key });
    const query = new URLSearchParams({ vsn: "2.0.0", api_key: agent.key, token: poller.token });
    await world.three.kill();
    const ask = () => world.one.request("GET", `/socket/agent/longpoll?${query}`);
    // Five are answered at once, and then one a second.
    const [ms] = await took(async () => {
      for (const _ of range(1, 8)) assert.equal((await ask()).body.status, 410);
    });
    assert.ok(ms > 2_900, `eight answers in ${ms} ms`);
  });
});
