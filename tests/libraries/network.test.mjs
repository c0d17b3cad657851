// How the libraries, the commands and the relay reach a server: with keys that change, through proxies, and on reused connections.

import assert from "node:assert/strict";
import { readFile, writeFile } from "node:fs/promises";
import http from "node:http";
import net from "node:net";
import { pipeline } from "node:stream/promises";
import { after, before, describe, test } from "node:test";
import tls from "node:tls";
import { Client } from "muster-agents/client";
import { binary, freePort, Server, until } from "../harness/server.mjs";
import { forwardProxy, listen } from "./lib/forward-proxy.mjs";
import { answer, failureOf, Project, SHORT_GRACE, textOf } from "./lib/project.mjs";

const LANGUAGES = ["python", "typescript", "rust"];
const WRITE = [["submit", "script", "", { options: [["write", "a"]] }], ["text"]];
const TOKEN_MS = 600_000;

let server;
before(async () => (server = await Server.start({ set: [...SHORT_GRACE.set, "drills.enabled=true"] })));
after(() => server.end());
const open = (t, language) => Project.open(t, server, language);
const named = (scheme, port = server.port) => `${scheme}://muster.test:${port}`;

/** With these variables a program's key is a function, which reads the file each time. An empty file gives no key. */
async function keyFile(project, name, key) {
  await writeFile(project.home.file(name), key);
  return { KEY_FILE: name, MUSTER_URL: server.url };
}

/** A certificate for `muster.test` and for loopback, and the variables with which programs trust it. */
async function certificate(project) {
  const request =
    "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=test -keyout key.pem -out cert.pem";
  const extensions = "-addext subjectAltName=DNS:muster.test,IP:127.0.0.1 -addext basicConstraints=CA:FALSE";
  await project.start(["openssl", ...`${request} ${extensions}`.split(" ")]).succeeds();
  const [key, cert] = await Promise.all(["key.pem", "cert.pem"].map((name) => readFile(project.home.file(name))));
  return { pair: { key, cert }, trust: { SSL_CERT_FILE: "cert.pem", NODE_EXTRA_CA_CERTS: "cert.pem" } };
}

for (const language of LANGUAGES) {
  test(`${language}: a stream outlives its token if the key is a function, and else says that it has expired`, async (t) => {
    const project = await open(t, language);
    await project.worker({ language: "rust" });
    const token = (expiresInMs) => project.client.userToken("u1", { targets: ["script"], expiresInMs });
    const options = [
      ["write", "a"],
      ["ask", "Go on?"],
      ["write", "b"],
    ];
    const task = await project.client.submit("script", "Hi", { conversation: "c", user: "u1", options });
    await project.parked(task);
    const short = await token(TOKEN_MS);
    const read = [["task", task.id], ["text"]];
    const renewing = project.caller(read, await keyFile(project, "token", short));
    const fixed = project.caller(read, { MUSTER_CLIENT_KEY: short, SHOW_MESSAGES: "1" });
    await project.noted(task, "read", { times: 2 });

    await keyFile(project, "token", await token(10 * TOKEN_MS));
    await server.advanceClock(TOKEN_MS);
    const [, refusal] = await fixed;
    assert.equal(refusal.error, "unauthenticated");
    assert.match(refusal.message, /the token has expired/);
    assert.doesNotMatch(refusal.message, /MUSTER_CLIENT_KEY/);
    await answer(task, "yes");
    assert.equal((await renewing)[1], "ab");
  });
}

test("a key's function is asked once more after a refusal, and its error or lack of a key fails the request", async (t) => {
  const { env } = await open(t);
  const discover = (key) => new Client({ url: server.url, key }).discover("none");
  const keys = ["ap_old", env.MUSTER_CLIENT_KEY];
  assert.deepEqual(await discover(() => keys.shift()), []);
  let calls = 0;
  await assert.rejects(
    discover(async () => `ap_${(calls += 1)}`),
    { code: "unauthenticated", message: /unknown, revoked or expired/ },
  );
  assert.equal(calls, 2);
  await assert.rejects(
    discover(() => null),
    { code: "unauthenticated", message: /did not return a key/ },
  );
  await assert.rejects(
    discover(() => Promise.reject(new Error("signed out"))),
    { message: "signed out" },
  );
});

describe("workers, hosts and callers", { concurrency: 2 }, () => {
  for (const language of [...LANGUAGES, "hosted"]) {
    test(`${language}: a socket reconnects with the function's next key, and says why if that is refused`, async (t) => {
      const project = await open(t, language);
      const session = () => server.session({ key: project.env.MUSTER_KEY });
      const logOut = (token) => server.ok("DELETE", "/api/v1/auth/logout", { token });
      const [first, second] = [await session(), await session()];
      const worker = await project.worker({ env: await keyFile(project, "key", first) });
      await keyFile(project, "key", "");
      await logOut(first);
      await worker.says(/the `key` function failed/);
      await keyFile(project, "key", second);
      assert.equal(await textOf(await project.submit([["write", "a"]])), "a");
      await logOut(second);
      await worker.says(/unknown, revoked or expired/);
    });

    test(`${language}: requests, streams and sockets go through the proxy of their scheme`, async (t) => {
      const project = await open(t, language);
      const { pair, trust } = await certificate(project);
      const front = tls.createServer(pair, (near) =>
        pipeline(near, net.connect(server.port, "127.0.0.1"), near).catch(() => {}),
      );
      const [plain, secure, port] = [await forwardProxy(t), await forwardProxy(t, pair), await listen(t, front)];
      const proxies = { ...trust, HTTP_PROXY: plain.url, all_proxy: secure.url };
      const overHttp = { ...proxies, MUSTER_URL: named("http") };
      const overTls = { ...proxies, MUSTER_URL: named("https", port) };
      await project.worker({ env: overHttp });
      assert.ok(plain.requests.includes(`CONNECT muster.test:${server.port}`));
      assert.equal(secure.connections, 0);
      await project.worker({ env: overTls, capability: "other" });
      assert.ok(secure.requests.includes(`CONNECT muster.test:${port}`));
      if (language === "hosted") return;

      const instructions = [...WRITE, ...Array(10).fill(["discover", "none"])];
      for (const [env, proxy] of [
        [overHttp, plain],
        [overTls, secure],
      ]) {
        const earlier = proxy.connections;
        assert.equal((await project.caller(instructions, env))[1], "a");
        assert.ok(proxy.connections - earlier <= 5, `${proxy.connections - earlier} connections`);
      }
      assert.ok(plain.requests.includes(`POST ${named("http")}/api/v1/tasks`));
      if (language === "rust") return;

      await project.submit([["block", 60_000]]);
      await until("the watchdog renews the claim", () => plain.requests.some((line) => line.endsWith("/renew")));
    });
  }

  for (const language of LANGUAGES) {
    test(`${language}: a refusal names the proxy but not its password, and a handle says if its task existed`, async (t) => {
      const project = await open(t, language);
      const { address } = await forwardProxy(t);
      const HTTP_PROXY = `http://ada:wrong-secret@${address}`;
      const worker = project.startWorker({ env: { HTTP_PROXY, MUSTER_URL: named("http") } });
      assert.equal(await worker.ended, 1);
      assert.match(worker.err, new RegExp(`through the proxy ${address} \\(HTTP 407\\).*NO_PROXY`));
      assert.doesNotMatch(worker.err, /wrong-secret/);

      // On loopback that proxy is passed by, even where Node is told to use it.
      const submit = (fields) => [["submit", "script", "Hi", fields], ["existed"]];
      const [task, turn] = [{ key: "k" }, { key: "t", conversation: "c" }];
      const instructions = [{}, task, task, turn, turn].flatMap(submit);
      const results = await project.caller(instructions, { HTTP_PROXY, NODE_USE_ENV_PROXY: "1" });
      const existed = results.filter((_, index) => index % 2 === 1);
      assert.deepEqual(existed, [false, false, true, false, true]);
    });
  }
});

describe("the relay", () => {
  const ANSWER = 'data: {"choices":[{"delta":{"content":"a"},"finish_reason":"stop"}]}\n\ndata: [DONE]\n\n';
  const relay = (project, url, env, capability = "script") =>
    project
      .start([binary(), "connect", url, "--protocol", "openai", "--capability", capability, "--add"], env)
      .says(/Serving/);

  test("it reuses its connection to a proxy, and survives one that was closed; commands use the proxy too", async (t) => {
    const project = await open(t);
    const proxy = await forwardProxy(t);
    const port = await listen(
      t,
      http.createServer((request, response) => request.resume().on("end", () => response.end(ANSWER))),
    );
    await relay(project, named("http", port), { http_proxy: proxy.url });
    const ask = async () => textOf(await project.client.submit("script", "Hi", { tries_max: 1 }));
    for (let count = 0; count < 6; count += 1) assert.equal(await ask(), "a");
    assert.equal(proxy.requests.length, 6);
    assert.ok(proxy.connections <= 3, `${proxy.connections} connections`);
    proxy.hangUp();
    assert.equal(await ask(), "a");

    const command = [binary(), "agents", "--url", named("http"), "--token", project.owner.token];
    await project.start(command, { http_proxy: proxy.url }).succeeds();
    const refused = project.start(command, { http_proxy: proxy.address });
    assert.equal(await refused.ended, 1);
    assert.match(refused.err, /407.*through the proxy[^]*NO_PROXY/);
  });

  test("the cause of a failed request is in its log and in the task's error, and no secret is", async (t) => {
    const project = await open(t);
    const proxy = await forwardProxy(t);
    const env = { ALL_PROXY: `http://ada:wrong-secret@${proxy.address}` };
    const untrusted = await listen(t, tls.createServer((await certificate(project)).pair));
    const cutting = http.createServer((request, response) =>
      request.resume().on("end", () => response.write(": started\n\n", () => response.socket.end())),
    );
    const cases = [
      [`http://127.0.0.1:${await freePort()}`, /Connection refused/],
      [`https://127.0.0.1:${untrusted}`, /certificate/],
      [
        `http://127.0.0.1:${await listen(
          t,
          net.createServer((near) => near.once("data", () => near.resetAndDestroy())),
        )}`,
        /reset/,
      ],
      [`http://127.0.0.1:${await listen(t, cutting)}`, /broke off/],
      ["https://muster.test", /through the proxy .*authorization required/],
      ["http://muster.test", /407.*through the proxy/],
    ];
    await Promise.all(
      cases.map(async ([url, cause], index) => {
        const program = await relay(project, `${url}/v1?key=query-secret`, env, `case${index}`);
        const failure = await failureOf(await project.client.submit(`case${index}`, "Hi", { tries_max: 1 }));
        const { message } = failure.details.last_error ?? failure;
        assert.match(message, cause);
        await program.says(cause);
        assert.doesNotMatch(message + program.err, /secret/);
      }),
    );
  });
});
