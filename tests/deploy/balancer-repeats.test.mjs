// What the load balancers of deploy/ send a second time, and what makes them leave a node alone. The nodes are stand-ins that
// answer, refuse and hang up as they are told, and remember what they were sent.

import assert from "node:assert/strict";
import http from "node:http";
import { after, before, beforeEach, describe, test } from "node:test";
import { range } from "../harness/streams.mjs";
import { BALANCERS } from "./lib/balancers.mjs";
import { StandIn } from "./lib/stand-in.mjs";

const METHODS = ["GET", "POST", "PUT", "DELETE", "PATCH"];

/** One request on a connection of its own: its status and body, or why there is none. */
const send = (balancer, method, path, more = {}) =>
  new Promise((resolve) => {
    const body = method === "GET" ? undefined : "x".repeat(100);
    const headers = body ? { "content-length": body.length, ...more } : more;
    const request = http.request(
      { host: "127.0.0.1", port: balancer.port, path, method, headers, agent: false },
      async (response) => {
        let text = "";
        for await (const part of response.setEncoding("utf8")) text += part;
        resolve({ status: response.statusCode, text });
      },
    );
    request.on("error", (error) => resolve({ status: 0, text: error.message }));
    request.end(body);
  });

for (const [name, start] of Object.entries(BALANCERS)) {
  describe(`behind ${name}`, () => {
    const nodes = [];
    let balancer;
    before(async () => {
      for (const _ of range(1, 3)) nodes.push(await StandIn.start());
      balancer = await start(nodes);
    });
    beforeEach(() => nodes.forEach((node) => (node.got.length = 0)));
    after(async () => {
      await balancer?.end();
      for (const node of nodes) await node.end();
    });
    const arrived = (line) => nodes.flatMap(({ got }) => got).filter((one) => one === line).length;

    test("a request arrives as it was sent, whatever its method", async () => {
      for (const method of METHODS) {
        for (const path of ["/api/v1/a%2Fb%20c?q=%2F&x=1", "/socket/longpoll?vsn=2.0.0", "/mcp"]) {
          assert.deepEqual(await send(balancer, method, path), { status: 200, text: `${method} ${path}` });
        }
      }
    });

    test("a head as large as a node takes passes", async () => {
      assert.equal((await send(balancer, "GET", `/v1?token=${"x".repeat(30_000)}`)).status, 200);
    });

    test("the refusals of one client cost nobody else anything", async () => {
      for (const method of METHODS) {
        for (const _ of range(1, 10))
          assert.deepEqual(await send(balancer, method, "/refused"), { status: 503, text: `${method} /refused` });
        assert.equal(
          arrived(`${method} /refused`),
          10,
          "and nobody is asked twice: a store that is away is away for all",
        );
      }
      nodes.forEach((node) => (node.got.length = 0));
      const answers = await Promise.all(
        range(1, 60).map((n) => send(balancer, METHODS[n % METHODS.length], `/ordinary/${n}`)),
      );
      assert.deepEqual(
        answers.filter(({ status }) => status !== 200),
        [],
      );
      assert.ok(
        nodes.every(({ got }) => got.length > 5),
        `${nodes.map(({ got }) => got.length)}`,
      );
    });

    test("what a node refuses because it drains is read at another, and changed nowhere else", async () => {
      try {
        for (const path of ["/api/v1/tasks", "/socket/longpoll", "/mcp"]) {
          for (const node of nodes) {
            node.drains = true;
            for (const _ of range(1, 5))
              assert.deepEqual(await send(balancer, "GET", path), { status: 200, text: `GET ${path}` });
            node.drains = false;
          }
          assert.ok(arrived(`GET ${path}`) > 15, `${path}: some were refused`);
        }
        nodes.forEach((node) => (node.drains = true));
        for (const method of METHODS.filter((one) => one !== "GET")) {
          assert.equal((await send(balancer, method, "/changed")).status, 503);
          assert.equal(arrived(`${method} /changed`), 1);
        }
        // nginx cannot say it otherwise.
        assert.equal((await send(balancer, "GET", "/read")).status, name === "nginx" ? 502 : 503);
      } finally {
        nodes.forEach((node) => (node.drains = false));
      }
    });

    test("what changes something is sent to one node, even when that hangs up on it", async () => {
      for (const method of METHODS.filter((one) => one !== "GET")) {
        for (const path of ["/dropped", "/dropped/longpoll"]) {
          const { status } = await send(balancer, method, path);
          assert.equal(status, 502, `${method} ${path}`);
          assert.equal(arrived(`${method} ${path}`), 1, `${method} ${path}`);
        }
      }
    });

    test("requests on which nodes hang up cost nobody else anything", async () => {
      for (const method of METHODS) for (const _ of range(1, 6)) await send(balancer, method, "/dropped");
      for (const n of range(1, 30)) {
        const method = METHODS[n % METHODS.length];
        assert.deepEqual(await send(balancer, method, `/ordinary/${n}`), {
          status: 200,
          text: `${method} /ordinary/${n}`,
        });
      }
    });

    test("what a hosted agent's code answers is neither asked again nor changed", async () => {
      for (const method of METHODS) {
        assert.deepEqual(await send(balancer, method, "/agents/bad/1", { of_client: "seen" }), {
          status: 502,
          text: "seen",
        });
        await send(balancer, method, "/agents/dropped/1");
        assert.deepEqual([arrived(`${method} /agents/bad/1`), arrived(`${method} /agents/dropped/1`)], [1, 1], method);
      }
    });
  });

  test(`${name} finds another node for every request that one takes no connection for`, async () => {
    const nodes = [await StandIn.start(), await StandIn.start(), await StandIn.start()];
    // A check that finds the node gone ends the requests that are trying it. This is about the time before that check.
    const change = (text) => text.replace("check inter 1s fastinter 500ms", "check inter 1h");
    const balancer = await (name === "haproxy" ? start(nodes, {}, { change }) : start(nodes));
    try {
      await nodes[1].end();
      const answers = await Promise.all(
        range(1, 60).map((n) => send(balancer, METHODS[n % METHODS.length], `/ordinary/${n}`)),
      );
      assert.deepEqual(
        answers.filter(({ status }) => status !== 200),
        [],
      );
      // Once each.
      assert.equal(nodes.flatMap(({ got }) => got).length, 60);
    } finally {
      await balancer.end();
      await nodes[0].end();
      await nodes[2].end();
    }
  });
}
