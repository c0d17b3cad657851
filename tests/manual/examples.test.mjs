// Runs the examples of the pages that have no test file of their own.

import assert from "node:assert/strict";
import { once } from "node:events";
import { cp, readFile, rename, writeFile } from "node:fs/promises";
import http from "node:http";
import { buffer } from "node:stream/consumers";
import { describe, test } from "node:test";
import { Loopback } from "../chaos/network.mjs";
import { Postgres } from "../chaos/services.mjs";
import { trackServers } from "../harness/cleanup.mjs";
import { certificate } from "../harness/cli.mjs";
import { codeBlocks, inRepository, INSTALL_MS, Terminal } from "../harness/manual.mjs";
import { cast, freePort, until } from "../harness/server.mjs";
import { TlsServer } from "../harness/tls.mjs";

async function openTerminal(t, env) {
  const terminal = await Terminal.open(env);
  t.after(() => terminal.close());
  return terminal;
}
const ready = (node) =>
  until("the node is ready", async () => (await node.request("GET", "/ready").catch(() => null))?.status === 200);

describe("the manual's examples", { concurrency: 2 }, () => {
  const { start } = trackServers();

  test("docs/protocol/tasks.md: the stream is whole although a worker is killed", async (t) => {
    const terminal = await openTerminal(t, { MUSTER_QUEUE_GRACE_MS: "1000" });
    await cp(inRepository("examples/workers"), terminal.home.file("examples/workers"), { recursive: true });
    await terminal.paste((await terminal.examples("docs/protocol/rest.md", "Walkthrough"))[0]);
    const [commands] = await terminal.examples("docs/protocol/tasks.md", "Try it");
    const printed = await terminal.paste(commands, INSTALL_MS);
    const chunks = [...printed.matchAll(/"content":"(.*?)"/g)].map(([, content]) => content);
    assert.equal(chunks.join("").trim(), /"text":"(.*?)"/.exec(commands)[1].toUpperCase());
    assert.match(printed, /event: stream\.done/);
  });

  test("docs/cluster.md: one node's data moves, and three nodes set up alike find each other", async (t) => {
    const [terminal, network] = [await Terminal.open(), new Loopback()];
    const starting = Postgres.start({ host: await network.host("postgres"), network, folder: terminal.home.folder });
    t.after(() => starting.then((postgres) => postgres.close()).finally(() => terminal.close()));
    const { url } = await starting;
    const single = await start({ dataDir: terminal.home.file("muster-data") });
    const { id, key } = await single.agent();
    await single.stop();
    await terminal.paste(
      (await codeBlocks("docs/cluster.md", "From one node to a cluster"))[0].code.replace("postgres://…", url),
    );
    const [{ code }] = await codeBlocks("docs/cluster.md", "Setup");
    const [, prepare, serve, status] = /^(.*)(muster serve.*&\n)(.*)$/s.exec(code);
    const ports = {
      4000: [terminal.port, await freePort(), await freePort()],
      4100: [await freePort(), await freePort(), await freePort()],
    };
    // Each node sees itself as the example's first machine.
    const onNode = (index, commands) =>
      commands
        .replace(/10\.0\.0\.(\d):(\d+)/g, (_, machine, port) => `127.0.0.1:${ports[port][(machine - 1 + index) % 3]}`)
        .replace(/(?<=node=|certs\/)a\b/g, "abc"[index]);
    await terminal.paste(prepare.replace("postgres://…", url).replace("…", "op_test_operator_token"));
    for (const index of [0, 1, 2]) await terminal.paste(`{ ${onNode(index, serve)} } 2>> muster.log`);
    await ready(terminal.node);
    await until(
      "all three are up",
      async () => (await terminal.paste(onNode(0, status))).match(/"state": "up"/g)?.length === 3,
    );
    assert.equal((await terminal.node.ok("GET", "/api/v1/agents/me", { key })).id, id);
  });

  test("docs/node.md: a node starts from the file in docs/configuration.md, which holds the defaults", async (t) => {
    const terminal = await openTerminal(t);
    await writeFile(
      terminal.home.file("muster.toml"),
      (await terminal.examples("docs/configuration.md", "The defaults as a file"))[0],
    );
    assert.equal(
      await terminal.paste("muster config --config muster.toml"),
      await terminal.paste(`muster config --set http.listen=127.0.0.1:${terminal.port}`),
    );
    await terminal.paste(`${(await terminal.examples("docs/node.md", ""))[0].trim()} &`);
    await ready(terminal.node);
  });

  test("docs/node.md: origins are checked, and a renewed certificate is served without a restart", async (t) => {
    const terminal = await openTerminal(t);
    const serve = `${(await terminal.examples("docs/node.md", "TLS and origins"))[0].trim().replace("0.0.0.0", "127.0.0.1")} &`;
    /** Replaces the files, and returns a client that trusts only the new certificate. */
    async function issue() {
      const { cert, key, ca } = await certificate(terminal.home.folder);
      await rename(cert, terminal.home.file("fullchain.pem"));
      await rename(key, terminal.home.file("privkey.pem"));
      return Object.assign(new TlsServer(), { url: `https://127.0.0.1:${terminal.port}`, ca });
    }
    const node = await issue();
    await terminal.paste(`MUSTER_ACCOUNTS_OPEN_REGISTRATION=true ${serve}`);
    await ready(node);
    const { id, key } = await node.agent();
    for (const [origin, allowed] of [
      ["https://example.com", true],
      ["https://app.example.com", true],
      ["https://example.org", false],
    ]) {
      const get = (path) => node.request("GET", path, { key, headers: { origin } });
      assert.equal((await get(`/api/v1/agents/${id}`)).headers.has("access-control-allow-origin"), allowed, origin);
      assert.equal((await get("/mcp")).status !== 403, allowed, origin);
    }
    const renewed = await issue();
    assert.equal((await renewed.request("GET", "/ready")).status, 200);
  });

  test("docs/webhooks.md: a delivery looks like the sample, and only its own bytes verify", async (t) => {
    const [terminal, server] = [await openTerminal(t), await start({ set: ["webhooks.allow_private=127.0.0.1/32"] })];
    let delivery;
    const receiver = http.createServer(async (request, response) => {
      delivery = { headers: request.headers, body: await buffer(request) };
      response.end();
    });
    await once(receiver.listen(0, "127.0.0.1"), "listening");
    t.after(() => receiver.close());
    const { client, provider, task } = await cast(server);
    const subscription = { url: `http://127.0.0.1:${receiver.address().port}`, events: ["task.completed"] };
    const { secret } = await server.ok("POST", "/api/v1/webhooks", { key: client.key, body: subscription });
    await server.ok("PUT", `/api/v1/tasks/${task.id}/complete`, { key: provider.key, body: { output: "done" } });
    const { headers, body } = await until("the delivery", () => delivery);

    const [json, verifier] = await terminal.examples("docs/webhooks.md", "Receiving");
    const [sample, sent] = [JSON.parse(json), JSON.parse(body)];
    sample.data.task = { ...sent.data.task, ...sample.data.task, id: task.id };
    const varying = { id: headers["x-webhook-id"], event_id: sent.event_id, created_at: sent.created_at };
    assert.deepEqual(sent, { ...sample, ...varying });

    const check = (bytes) =>
      `print(is_authentic("${secret}", bytes([${[...bytes]}]), "${headers["x-webhook-signature"]}"))\n`;
    await writeFile(terminal.home.file("verify.py"), verifier + check(body) + check(Buffer.from(`${body} `)));
    assert.equal(await terminal.paste("python3 verify.py"), "True\nFalse\n");
  });

  test("docs/protocol/payments.md: the program produces the signature of the test vector", async () => {
    const page = "docs/protocol/payments.md";
    const [[program], [vector]] = [await codeBlocks(page, ""), await codeBlocks(page, "`payment.close`")];
    const inputs = `const seed = Buffer.alloc(32, 1), [, , channel, lastNonce, balanceA, balanceB] = ${JSON.stringify(vector.code.split("\n"))};`;
    const { signature } = await import(
      `data:text/javascript,${encodeURIComponent(`${inputs}\n${program.code}export { signature };`)}`
    );
    assert.equal(
      signature,
      /## `payment\.close`.*?Signature: `(.*?)`/s.exec(await readFile(inRepository(page), "utf8"))[1],
    );
  });
});
