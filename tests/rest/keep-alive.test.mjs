// Connections of HTTP/1.1 between requests: kept for longer than load balancers keep theirs, while the head of a request has
// little time.

import assert from "node:assert/strict";
import http from "node:http";
import net from "node:net";
import { after, before, describe, test } from "node:test";
import { muster } from "../harness/cli.mjs";
import { cast, Server, sleep, until } from "../harness/server.mjs";

const HEAD_MS = 2_000;

let server;
before(
  async () =>
    (server = await Server.start({
      set: [
        `limits.handshake_timeout_ms=${HEAD_MS}`,
        // Whatever is closed here was not closed for being idle.
        "limits.http_idle_timeout_ms=600000",
        "limits.http_body_bytes_max=1048576",
      ],
    })),
);
after(() => server.end());

const REQUEST = "GET /live HTTP/1.1\r\nHost: x\r\n\r\n";

/** A connection by hand, with what has come and when it was closed. */
async function line({ port } = server) {
  const socket = net.connect(port, "127.0.0.1");
  const state = { socket, text: "", closedAt: null };
  socket
    .setEncoding("utf8")
    .on("data", (text) => (state.text += text))
    .on("error", () => {});
  socket.on("close", () => (state.closedAt = performance.now()));
  await new Promise((resolve) => socket.on("connect", resolve));
  return state;
}

const answers = ({ text }) => text.split("HTTP/1.1 200").length - 1;

test("the default idle timeout is longer than the minute of load balancers", async () => {
  const { stdout } = await muster(["config"]);
  assert.ok(Number(/http_idle_timeout_ms = (\d+)/.exec(stdout)[1]) > 70_000);
});

test("an event stream keeps its connection only for a client that asks, and is no EventSource", async () => {
  const { client, provider, task } = await cast(server);
  await server.ok("PUT", `/api/v1/tasks/${task.id}/complete`, { key: provider.key, body: {} });
  const read = async (headers) => {
    const one = await line();
    one.socket.write(
      `GET /api/v1/tasks/${task.id}/stream HTTP/1.1\r\nHost: x\r\nAccept: text/event-stream\r\nX-API-Key: ${client.key}\r\n${headers}\r\n`,
    );
    await until("the stream's end", () => one.text.endsWith("0\r\n\r\n"));
    return one;
  };
  for (const headers of ["", "Connection: keep-alive\r\nCache-Control: no-cache\r\n"])
    assert.match((await read(headers)).text, /connection: close/);
  const kept = await read("Connection: keep-alive\r\n");
  kept.socket.write(REQUEST);
  await until("a second answer", () => answers(kept) === 2);
  kept.socket.destroy();
});

describe("timeouts", { concurrency: true }, () => {
  test("a pause between two requests may be longer than a head may take", async () => {
    const one = await line();
    one.socket.write(REQUEST);
    await until("an answer", () => answers(one) === 1);
    await sleep(1.5 * HEAD_MS);
    one.socket.write(REQUEST);
    await until("a second answer", () => answers(one) === 2);
    one.socket.destroy();
  });

  test("an idle connection is closed, and not before limits.http_idle_timeout_ms", async (t) => {
    const idleMs = 1_000;
    const own = await Server.start({ set: [`limits.http_idle_timeout_ms=${idleMs}`] });
    t.after(() => own.end());
    const one = await line(own);
    const from = performance.now();
    one.socket.write(REQUEST);
    await until("it is closed", () => one.closedAt);
    assert.equal(answers(one), 1);
    assert.ok(one.closedAt - from > idleMs - 50, `${one.closedAt - from}`);
  });

  test("the head of a later request has no more time than that of the first", async () => {
    const [silent, half] = [await line(), await line()];
    half.socket.write(REQUEST);
    await until("an answer", () => answers(half) === 1);
    await sleep(HEAD_MS / 4);
    const from = performance.now();
    half.socket.write(REQUEST.slice(0, 20));
    await until("both are closed", () => silent.closedAt && half.closedAt);
    assert.ok(half.closedAt - from >= HEAD_MS - 50, `${half.closedAt - from}`);
  });

  test("Node's http.Agent reuses its connection after a pause", async () => {
    const agent = new http.Agent({ keepAlive: true, maxSockets: 1 });
    const ports = new Set();
    for (const pauseMs of [0, 1.5 * HEAD_MS]) {
      await sleep(pauseMs);
      const status = await new Promise((resolve, reject) => {
        const request = http.get(`${server.url}/live`, { agent }, (response) =>
          response.resume().on("end", () => resolve(response.statusCode)),
        );
        request.on("error", reject).on("socket", (socket) => socket.on("connect", () => ports.add(socket.localPort)));
      });
      assert.equal(status, 200);
    }
    assert.equal(ports.size, 1);
    agent.destroy();
  });
});

test("a client that sends too large a body gets 413", async () => {
  const body = "x".repeat(6 * 2 ** 20);
  for (let n = 0; n < 5; n++) {
    const status = await new Promise((resolve, reject) => {
      const request = http.request(
        `${server.url}/api/v1/agents/register`,
        { method: "POST", agent: false, headers: { "content-length": body.length } },
        (response) => {
          response.resume();
          resolve(response.statusCode);
        },
      );
      request.on("error", reject);
      request.end(body);
    });
    assert.equal(status, 413);
  }
});
