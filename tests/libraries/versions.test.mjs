// A library and a server whose versions do not work together: the first connection fails, and says what to upgrade.

import assert from "node:assert/strict";
import http from "node:http";
import net from "node:net";
import { pipeline } from "node:stream/promises";
import { describe, test } from "node:test";
import { build } from "esbuild";
import { Client, host, Worker } from "muster-agents";
import { WebSocket } from "ws";
import { App } from "../harness/realtime.mjs";
import { listen } from "./lib/forward-proxy.mjs";
import { onNode } from "./lib/project.mjs";

const VERSION_PATH = "/api/v1/version";
const TOO_NEW = { version: "9.0.0", code: "server_too_old", message: /upgrade the server/i };
const TOO_OLD = { version: "0.1.0", code: "library_too_old", message: /upgrade the library/i };
const DISCOVER = [["discover", "none"]];

/** Stands for a server that does not have the route, and notes the paths that it is asked for. */
async function serverWithoutRoute(t) {
  const paths = new Set();
  const errors = [{ code: "NOT_FOUND", message: "no such route", details: { reason: "route_not_found" } }];
  const server = http.createServer((request, response) => {
    paths.add(request.url);
    response.writeHead(404, { "content-type": "application/json" }).end(JSON.stringify({ errors }));
  });
  return { url: `http://127.0.0.1:${await listen(t, server)}`, paths };
}

/** A proxy in front of the node. While its `version` is set, it replaces the version that a library states. */
async function rewritingProxy(t, { port }) {
  const proxy = { version: undefined, requests: [], cut: () => sockets.forEach((socket) => socket.destroy()) };
  const sockets = [];

  function headersOf({ url, headers }) {
    proxy.requests.push({ path: url, version: headers["muster-library"] });
    return proxy.version && headers["muster-library"] ? { ...headers, "muster-library": proxy.version } : headers;
  }

  const server = http.createServer((request, response) => {
    const options = { host: "127.0.0.1", port, method: request.method, path: request.url, headers: headersOf(request) };
    const onward = http.request(options, (answer) =>
      pipeline(answer, response.writeHead(answer.statusCode, answer.headers)).catch(() => {}),
    );
    request.pipe(onward.on("error", () => response.destroy()));
  });

  server.on("upgrade", (request, near) => {
    const lines = Object.entries(headersOf(request)).map(([name, value]) => `${name}: ${value}\r\n`);
    const far = net.connect(port, "127.0.0.1");
    far.write(`GET ${request.url} HTTP/1.1\r\n${lines.join("")}\r\n`);
    sockets.push(near);
    pipeline(near, far, near).catch(() => {});
  });

  proxy.url = `http://127.0.0.1:${await listen(t, server)}`;
  return proxy;
}

/** Returns the message of a client's error, after checking it and the error's code. */
async function clientMessage(project, url, { code, message }) {
  const [failure] = await project.caller(DISCOVER, { MUSTER_URL: url, SHOW_MESSAGES: "1" });
  assert.equal(failure.error, code);
  assert.match(failure.message, message);
  return failure.message;
}

async function assertEnds(worker, message) {
  assert.equal(await worker.ended, 1);
  assert.ok(worker.err.includes(message), worker.err);
}

describe("the version check", { timeout: 300_000 }, () => {
  const open = onNode();

  for (const language of ["python", "typescript", "rust"]) {
    test(`${language}: a server without the route is too old, and gets no other request`, async (t) => {
      const project = await open(t, language);
      const { url, paths } = await serverWithoutRoute(t);
      const message = await clientMessage(project, url, TOO_NEW);
      await assertEnds(project.startWorker({ env: { MUSTER_URL: url } }), message);
      assert.deepEqual([...paths], [VERSION_PATH]);
    });

    test(`${language}: a node's rejection ends a worker at its start, and also when it reconnects`, async (t) => {
      const project = await open(t, language);
      const proxy = await rewritingProxy(t, project.server);
      const env = { MUSTER_URL: proxy.url };
      const worker = await project.worker({ env });
      const { version } = await project.get("/version");
      const paths = proxy.requests.map(({ path }) => path);
      assert.equal(paths.lastIndexOf(VERSION_PATH), 0);
      assert.deepEqual(new Set(proxy.requests.map((request) => request.version)), new Set([version]));

      proxy.version = TOO_OLD.version;
      proxy.cut();
      await assertEnds(worker, await clientMessage(project, proxy.url, TOO_OLD));

      proxy.version = TOO_NEW.version;
      await assertEnds(project.startWorker({ env }), await clientMessage(project, proxy.url, TOO_NEW));
    });
  }

  test("typescript: a host and a worker throw the code, at their start and when they reconnect", async (t) => {
    t.mock.method(console, "error", () => {});
    const { server, env } = await open(t, "typescript");
    const key = env.MUSTER_KEY;
    const serve = (url) => new Worker({ url, key }).task("none", () => {}).serve();

    const { url, paths } = await serverWithoutRoute(t);
    await assert.rejects(host({}, { url, key }).ready, { name: "Refused", code: TOO_NEW.code });
    await assert.rejects(serve(url), { code: TOO_NEW.code });
    assert.deepEqual([...paths], [VERSION_PATH]);

    const proxy = await rewritingProxy(t, server);
    for (const { version, ...error } of [TOO_OLD, TOO_NEW]) {
      proxy.version = undefined;
      const hosting = host({}, { url: proxy.url, key });
      t.after(() => hosting.close());
      await hosting.ready;

      proxy.version = version;
      proxy.cut();
      await assert.rejects(hosting.closed, error);
      await assert.rejects(host({}, { url: proxy.url, key }).ready, error);
      await assert.rejects(serve(proxy.url), error);
    }
  });

  test("typescript: concurrent requests share one check, and a rejection ends a subscription", async (t) => {
    const { server } = await open(t, "typescript");
    const app = await App.make(server);
    const agent = await server.agent({ owner: app.owner });
    await app.owned("PATCH", "", { agents: [agent.id] });

    const proxy = await rewritingProxy(t, server);
    const client = new Client({ url: proxy.url, key: agent.key });
    const [subscription] = await Promise.all([client.subscribe("news"), client.discover("a"), client.discover("b")]);
    t.after(() => subscription.close());
    assert.equal(proxy.requests.map(({ path }) => path).lastIndexOf(VERSION_PATH), 0);

    proxy.version = TOO_OLD.version;
    proxy.cut();
    await assert.rejects(subscription.next(), { code: TOO_OLD.code });
  });

  test("typescript: a browser's client needs no route other than those of its own requests", async (t) => {
    const project = await open(t, "typescript");
    const proxy = await rewritingProxy(t, project.server);
    const source = `
      import { Client } from "muster-agents/client";
      await new Client(${JSON.stringify({ url: proxy.url, key: project.env.MUSTER_CLIENT_KEY })}).tasks();`;
    const stdin = { contents: source, resolveDir: import.meta.dirname };
    const { outputFiles } = await build({ stdin, bundle: true, platform: "browser", format: "esm", write: false });
    await import(`data:text/javascript;base64,${Buffer.from(outputFiles[0].contents).toString("base64")}`);

    const { version } = await project.get("/version");
    assert.deepEqual(proxy.requests, [{ path: "/api/v1/tasks?limit=100", version }]);
  });

  test("typescript: a browser's sockets share a session token, and never have the agent key in their URL", async (t) => {
    const project = await open(t, "typescript");
    const stdin = { contents: 'export { Client } from "muster-agents/client";', resolveDir: import.meta.dirname };
    const bundling = { stdin, bundle: true, platform: "browser", format: "esm", write: false };
    const { outputFiles } = await build({ ...bundling, define: { WebSocket: "globalThis.RecordedSocket" } });
    const browser = await import(
      `data:text/javascript;base64,${Buffer.from(outputFiles[0].contents).toString("base64")}`
    );

    const credentials = [];
    globalThis.RecordedSocket = class extends WebSocket {
      constructor(url) {
        super(url);
        credentials.push(new URL(url).searchParams.get("api_key"));
      }
    };
    t.after(() => delete globalThis.RecordedSocket);

    const client = new browser.Client({ url: project.server.url, key: project.env.MUSTER_CLIENT_KEY });
    for (let round = 0; round < 2; round++) {
      const changes = client.watchAgents();
      await changes.next();
      await changes.return();
    }
    assert.match(credentials[0], /^as_/);
    assert.deepEqual(credentials, [credentials[0], credentials[0]]);
  });
});
