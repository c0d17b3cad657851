// Hosted classes of several owners on one node: nobody reaches what is another's.

import assert from "node:assert/strict";
import { once } from "node:events";
import { copyFile, mkdir, writeFile } from "node:fs/promises";
import http2 from "node:http2";
import { describe, test } from "node:test";
import WebSocket from "ws";
import { bareHost } from "../harness/bare-host.mjs";
import { certificate, muster, scratch } from "../harness/cli.mjs";
import { range } from "../harness/hosted-load.mjs";
import { becomes, World } from "../harness/hosted-world.mjs";
import { Hosting } from "../harness/hosting.mjs";
import { until } from "../harness/server.mjs";
import { query } from "../harness/stored.mjs";
import { TlsServer } from "../harness/tls.mjs";

describe("an owner's classes", () => {
  const world = World.ofSuite(() => world.host("owners.mjs"));
  const setCookies = async (cookies) =>
    (
      await world.fetch(`bank/1?${new URLSearchParams(cookies.map((cookie) => ["set", cookie]))}`)
    ).headers.getSetCookie();

  test("cookies are set for the owner's classes alone, and their bytes are bounded", async () => {
    const paths = (
      await setCookies(["session=1; Path=/", "theirs=1; Path=/agents/shop", "console=1; Path=/console"])
    ).map((cookie) => cookie.split("Path=")[1]);
    assert.deepEqual(paths.sort(), ["/agents/bank", "/agents/support", "/agents/vault"]);
    const removed = await setCookies(["session=; Max-Age=0; Path=/"]);
    assert.deepEqual(removed.map((cookie) => cookie.split("Path=")[1]).sort(), paths);
    const large = await setCookies(
      range(6).map((n) => `c${n}=${"x".repeat(3_000)}; Max-Age=86400; Expires=Thu, 01 Jan 1970 00:00:00 GMT`),
    );
    assert.equal(large.length, 2);
    await until("the log names the class", () => world.server.logs.includes("a cookie of the class bank was dropped"));
  });

  test('access: "owner" lets in the owner and their agents, and sends nobody else the state', async () => {
    const stranger = await world.server.agent();
    const [own, foreign] = [
      await world.ready("vault", "1", { query: { token: world.agent.key } }),
      world.connect("vault", "1", { query: { token: stranger.key } }),
    ];
    await becomes(() => [own.state, foreign.closes[0]?.[0], foreign.heard], [{ gold: 1 }, 4401, []]);
    assert.equal((await world.fetch(`vault/1?token=${stranger.key}`)).status, 403);
  });

  test("a streamed answer ends with its reader's key", async () => {
    const [reader, { token }] = [await world.server.agent({ owner: world.owner }), world.owner];
    const body = (await world.fetch(`vault/2?token=${reader.key}`)).body.getReader();
    await body.read();
    const [key] = await world.server.ok("GET", `/api/v1/agents/${reader.id}/credentials`, { token });
    await world.server.ok("DELETE", `/api/v1/agents/${reader.id}/credentials/${key.id}`, { token });
    await until("it has ended", () =>
      body.read().then(
        ({ done }) => done,
        () => true,
      ),
    );
  });

  test("an ownerless agent does not host through a proxy on the node's machine", async () => {
    const { key } = await world.server.agent();
    for (const sign of [
      { "x-real-ip": "203.0.113.9" },
      { forwarded: "for=203.0.113.9" },
      { via: "1.1 proxy" },
      { host: "muster.example" },
    ]) {
      await assert.rejects(
        once(new WebSocket(`${world.server.ws}/socket/host`, { headers: { "x-api-key": key, ...sign } }), "open"),
        /403/,
      );
    }
  });

  test("behind proxies, code sees the scheme that the client used", async () => {
    for (const headers of [{ "x-forwarded-proto": "https, http" }, { forwarded: "for=192.0.2.1;proto=https" }]) {
      assert.match((await (await world.fetch("bank/1", { headers })).json()).url, /^https:/);
    }
  });
});

test("over HTTP/2, code sees the request that the client sent", async (t) => {
  const place = await scratch();
  const made = await certificate(place.folder);
  const server = await TlsServer.start({ certificate: made });
  const hosting = await Hosting.start(server, await server.agent({ owner: await server.user() }), {
    file: "owners.mjs",
    env: { NODE_EXTRA_CA_CERTS: made.cert },
  });
  const session = http2.connect(server.url, { ca: made.ca });
  t.after(
    () => (
      session.destroy(),
      hosting
        .kill()
        .then(() => server.end())
        .then(place.remove)
    ),
  );
  const cookie = range(80).map((n) => `c${n}=1`);
  const stream = session.request({ ":path": "/agents/bank/1", ":authority": "muster.example", cookie });
  assert.deepEqual(JSON.parse(await once(stream, "data")), {
    url: "https://muster.example/agents/bank/1",
    cookie: cookie.join("; "),
  });
});

test("a class follows its package to another folder, and goes to another package only by a handover", async (t) => {
  const world = await World.ofTest(t);
  const token = world.server.adminToken;
  const route = (name) => `/api/v1/admin/agent-classes/${name}`;
  const folder = await scratch();
  world.atEnd(folder.remove);
  const hostFrom = async (location, name) => {
    await mkdir(folder.file(location), { recursive: true });
    await writeFile(folder.file(`${location}/package.json`), JSON.stringify({ name }));
    const file = folder.file(`${location}/server.mjs`);
    await copyFile(new URL("programs/owners.mjs", import.meta.url), file);
    const hosting = await world.host(file);
    await world.ready("vault", "1", { query: { token: world.agent.key } });
    return hosting;
  };

  const hosts = [await hostFrom("first", "shop"), await hostFrom("moved", "shop")];
  await assert.rejects(hostFrom("other", "blog"), /another project hosts/);
  for (const hosting of hosts) await hosting.stop();
  await becomes(async () => (await world.server.ok("GET", route("vault"), { token })).hosts, 0);
  await assert.rejects(hostFrom("other", "blog"), /another project has data in vault.*\(shop\)/);

  await world.server.ok("PUT", route("vault"), { token, body: { owner_id: world.owner.id } });
  await hostFrom("other", "blog");
  assert.equal((await world.server.ok("GET", route("vault"), { token })).package, "blog");
});

test("a stored class that was public by default stays so, until a host closes it", async (t) => {
  const world = await World.ofTest(t);
  await (await world.host("chat-agent.mjs")).stop();
  await world.server.kill();
  await query(world.server, "UPDATE hosted_classes SET is_public_by_default = true");
  await world.server.startAgain();

  const hosting = await world.host("chat-agent.mjs", { closed: true });
  assert.equal(await (await world.fetch("chat-agent/a")).text(), "Not implemented");
  await hosting.stop();
  const { say, closed } = await bareHost(world.server, world.agent, "chat-agent", { access: "owner" });
  say({ t: "drain" });
  await closed;
  await assert.rejects(world.host("chat-agent.mjs", { closed: true }), /needs `access`/);
});

test("a transferred class leaves its timers behind, and a class can be removed", async (t) => {
  const world = await World.ofTest(t);
  const command = (...args) =>
    muster(["class", ...args], { env: { MUSTER_URL: world.server.url, MUSTER_ADMIN_TOKEN: world.server.adminToken } });
  const former = await world.host("owners.mjs");
  await (await world.ready("support", "1")).call("prepare", ["former"]);
  await world.logged("refunded to former");
  const owner = await world.server.user();
  assert.match(
    (await command("assign", "support", owner.id)).stdout,
    /timers were deleted \(\d+\).*If a Cloudflare project hosts/,
  );
  for (const name of ["bank", "vault"]) assert.equal((await command("assign", name, owner.id)).code, 0);
  await former.exited;
  const present = await Hosting.start(world.server, await world.server.agent({ owner }), { file: "owners.mjs" });
  world.atEnd(() => present.kill());
  await (await world.ready("support", "1")).call("prepare", ["present"]);
  await until("its own timer has run twice", () => present.logs.split("refunded to present").length > 2);
  assert.ok(!present.logs.includes("refunded to former"));
  assert.equal((await command("remove", "support")).code, 0);
  assert.match((await command("show", "support")).stderr, /NOT_FOUND/);
});
