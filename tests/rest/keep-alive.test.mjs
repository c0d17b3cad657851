// Connections of HTTP/1.1 between requests: kept for longer than load balancers keep theirs, while the head of a request has
// little time.

import assert from "node:assert/strict";
import http from "node:http";
import net from "node:net";
import { after, before, test } from "node:test";
import { muster } from "../harness/cli.mjs";
import { cast, leniently, Server, sleep, until } from "../harness/server.mjs";

const HEAD_MS = 700;
const IDLE_MS = 3_000;

let server;
before(
  async () =>
    (server = await Server.start({
      set: [
        `limits.handshake_timeout_ms=${HEAD_MS}`,
        `limits.http_idle_timeout_ms=${IDLE_MS}`,
        "limits.http_body_bytes_max=1048576",
      ],
    })),
);
after(() => server.end());

const REQUEST = "GET /live HTTP/1.1\r\nHost: x\r\n\r\n";

/** A connection by hand, with what has come and when it was closed. */
async function line() {
  const socket = net.connect(server.port, "127.0.0.1");
  const state = { socket, text: "", closedAt: null, openedAt: performance.now() };
  socket
    .setEncoding("utf8")
    .on("data", (text) => (state.text += text))
    .on("error", () => {});
  socket.on("close", () => (state.closedAt = performance.now()));
  await new Promise((resolve) => socket.on("connect", resolve));
  return state;
}

const answers = ({ text }) => text.split("HTTP/1.1 200").length - 1;

test("the default is above the minute of load balancers", async () => {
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

test("a pause between two requests may be longer than a head may take", async () => {
  const one = await line();
  for (const n of [1, 2, 3]) {
    one.socket.write(REQUEST);
    await until("an answer", () => answers(one) === n);
    await sleep(2 * HEAD_MS);
    assert.equal(one.closedAt, null);
  }
  const idleFrom = performance.now();
  await until("it is closed", () => one.closedAt, leniently(IDLE_MS));
  assert.ok(one.closedAt - idleFrom > IDLE_MS - 2 * HEAD_MS - 200, `${one.closedAt - idleFrom}`);
});

test("the head of a later request has no more time than that of the first", async () => {
  const [silent, half] = [await line(), await line()];
  half.socket.write(REQUEST);
  await until("an answer", () => answers(half) === 1);
  await sleep(HEAD_MS / 2);
  const from = performance.now();
  half.socket.write(REQUEST.slice(0, 20));
  await until("both are closed", () => silent.closedAt && half.closedAt);
  assert.ok(half.closedAt - from >= HEAD_MS - 50 && half.closedAt - from < IDLE_MS - 200, `${half.closedAt - from}`);
  assert.ok(silent.closedAt - silent.openedAt < IDLE_MS - 200);
});

test("an agent of Node that keeps its connections finds them open", async () => {
  const agent = new http.Agent({ keepAlive: true, maxSockets: 1 });
  const ports = new Set();
  for (let n = 0; n < 3; n++) {
    const status = await new Promise((resolve, reject) => {
      const request = http.get(`${server.url}/live`, { agent }, (response) =>
        response.resume().on("end", () => resolve(response.statusCode)),
      );
      request.on("error", reject).on("socket", (socket) => socket.on("connect", () => ports.add(socket.localPort)));
    });
    assert.equal(status, 200);
    await sleep(1.5 * HEAD_MS);
  }
  assert.equal(ports.size, 1);
  agent.destroy();
});

test("who sends more than is taken hears why", async () => {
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
