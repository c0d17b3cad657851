// A project as its folder has it: configuration, bindings and assets; and its objects through sleep, deployments and crashes.

import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { once } from "node:events";
import { cp, mkdir, writeFile } from "node:fs/promises";
import { createServer } from "node:http";
import path from "node:path";
import { describe, test } from "node:test";
import { gzipSync } from "node:zlib";
import WebSocket from "ws";
import { list } from "../harness/admin.mjs";
import { scratch } from "../harness/cli.mjs";
import { rawClient } from "../harness/hosted-load.mjs";
import { becomes, World } from "../harness/hosted-world.mjs";
import { codeBlocks } from "../harness/manual.mjs";
import { sleep, until } from "../harness/server.mjs";
import { sized } from "../harness/size.mjs";

const SITE = path.join(import.meta.dirname, "site");
const DIARY = path.join(import.meta.dirname, "diary");
const SLEEPY = { args: ["--sleep-after-ms", "100"] };

async function copyWith(world, files) {
  const folder = await scratch();
  world.atEnd(folder.remove);
  await cp(SITE, folder.file("."), { recursive: true });
  for (const [name, content] of Object.entries(files))
    await mkdir(path.dirname(folder.file(name)), { recursive: true }).then(() => writeFile(folder.file(name), content));
  return folder.file(".");
}

async function listen(world, handler) {
  const server = createServer(handler).listen(0, "127.0.0.1");
  world.atEnd(() => server.close());
  await once(server, "listening");
  return `http://127.0.0.1:${server.address().port}`;
}

const call = ({ url }, route, ...body) =>
  fetch(`${url}/${route}?pass=open`, { method: "POST", body: JSON.stringify(body) }).then((response) =>
    response.ok ? response.json() : response.status,
  );
const open = ({ url }, route) => rawClient(`${url}/${route}?pass=open`);

const showClass = ({ server }, name) =>
  server.ok("GET", `/api/v1/admin/agent-classes/${name}`, { token: server.adminToken });

async function ask(socket) {
  socket.send("who");
  return JSON.parse(await until("an answer", () => socket.heard.pop()));
}

describe("a project's folder", () => {
  const world = World.ofSuite(async () => {
    const [bindings] = await codeBlocks("docs/cloudflare.md", "Bindings");
    const model = await listen(world, (request, response) => request.pipe(response));
    await world.hostProject(
      await copyWith(world, {
        ".dev.vars": `\ufeffGREETING="from # secrets"\r\nSECRET=ü\r\nMODEL_URL=${model}\r\nMODEL=small`,
        "muster.bindings.mjs": bindings.code,
        ...Object.fromEntries(
          ["index.html", "guide.html", "help/index.html", "a ü.js", "private.txt", ".env"].map((name) => [
            `public/${name}`,
            name,
          ]),
        ),
        "public/.assetsignore": "private.*",
      }),
    );
  });
  const curl = (route, ...more) =>
    execFileSync("curl", [
      "-s",
      "--path-as-is",
      "-w",
      " %{http_code} %header{location}",
      ...more,
      world.hosting.url + route,
    ])
      .toString()
      .trim();

  test("the default export sees requests and handshakes first, at both ports", async () => {
    for (const { url } of [world.hosting, world.server])
      assert.equal((await fetch(`${url}/agents/note/a`)).status, 401);
    await assert.rejects(rawClient(`${world.hosting.url}/agents/note/a`), /401/);
    const refused = await rawClient(`${world.server.url}/agents/note/a?_pk=rpc`);
    await becomes(() => refused.code, 4401);
    const chosen = new WebSocket(`${world.hosting.url}/agents/note/a?pass=open`, ["first", "second"]);
    assert.equal(await once(chosen, "open").then(() => chosen.protocol), "second");
    for (const [at, route] of [
      [world.server, "agents/notes/a"],
      [world.hosting, "proxy"],
    ])
      assert.deepEqual((await ask(await open(at, route))).user, ["ada"]);
  });

  test("it has its variables, and neither the host's key nor the console's cookie", () => {
    const about = curl("/about?pass=open", "--http2", "-b", "muster_console=1; theme=dark", "-d", "sent");
    assert.equal(about, `${JSON.stringify(["from # secrets", { most: 3 }, "ü", null, "theme=dark", "sent"])} 200`);
  });

  test("assets are served, and nothing beside them", () => {
    const served = {
      "/": "index.html 200",
      "/guide": "guide.html 200",
      "/guide.html?a": "307 /guide?a",
      "/help": "307 /help/",
      "/a%20%C3%BC.js": "a ü.js 200",
      "/page?pass=open": "guide.html 200",
    };
    for (const [route, expected] of Object.entries(served)) assert.equal(curl(route), expected);
    for (const route of ["/private.txt", "/.env", "/../worker.mjs", "/..%2fworker.mjs", "/%", "//help", "/deep/link"])
      assert.equal(curl(route), "no 401", route);
    assert.equal(curl("/deep/link", "-H", "sec-fetch-mode: navigate"), "index.html 200");
  });

  test("a missing binding is named, the manual's own works, and KV is given", async () => {
    assert.deepEqual(world.hosting.logs.match(/binding \w+ \(\w+\)/g), ["binding FILES (r2_buckets)"]);
    assert.equal(await call(world.hosting, "env/FILES", "get", "a"), 500);
    assert.deepEqual(await call(world.hosting, "env/AI", "run", "@cf/any", { messages: [] }), {
      messages: [],
      model: "small",
    });
    const kv = (...args) => call(world.hosting, "env/CACHE", ...args);
    for (const entry of [
      ["a/1", "[1]", { metadata: { m: 1 } }],
      ["a/2", "", { expiration: 1 }],
      ["a/3", "3"],
      ["b", "4", { expirationTtl: "60" }],
    ])
      await kv("put", ...entry);
    assert.ok((await kv("list", { prefix: "b" })).keys[0].expiration < Date.now() / 1_000 + 61);
    const { keys, cursor } = await kv("list", { prefix: "a/", limit: 1 });
    assert.deepEqual(
      [keys, (await kv("list", { prefix: "a/", cursor })).keys],
      [[{ name: "a/1", metadata: { m: 1 } }], [{ name: "a/3" }]],
    );
    assert.deepEqual(
      [await kv("get", "a/1", "json"), await kv("get", "a/2"), await kv("delete", "b"), await kv("get", "b")],
      [[1], null, null, null],
    );
  });

  test("a response that is passed on keeps its redirect and its content", async () => {
    const url = await listen(world, (_, response) =>
      response.writeHead(302, { location: "/next", "content-encoding": "gzip" }).end(gzipSync("moved")),
    );
    const response = await fetch(`${world.hosting.url}/upstream?${new URLSearchParams({ pass: "open", url })}`, {
      redirect: "manual",
    });
    assert.deepEqual([response.status, await response.text()], [302, "moved"]);
  });

  test("no event comes in while the storage syncs", async () => {
    await Promise.all(Array.from({ length: 20 }, () => call(world.hosting, "agents/note/synced", "addAcrossSync")));
    assert.equal(await call(world.hosting, "agents/note/synced", "add", 0), 20);
  });

  test("an object learns that its client has left", async () => {
    await (
      await fetch(`${world.hosting.url}/agents/note/a?pass=open`, { method: "PUT", body: "unread" })
    ).body.cancel();
    await world.logged("the client left");
  });

  test("a socket that sends faster than its object takes waits, and loses nothing", async () => {
    const socket = await open(world.hosting, "agents/note/slow");
    for (let sent = 0; sent < 30; sent += 1) socket.send("x".repeat(1e6));
    assert.ok((await sleep(2_000).then(() => call(world.hosting, "agents/note/slow", "open"))) < 10);
    await becomes(() => socket.heard.length, 30);
  });

  test("a mistake in the folder is named", async () => {
    const mistakes = [
      ['{\n"main" 1}', /wrangler.jsonc: .* line 2/],
      ["{}", /"main" must/],
      ['{"main":"none.ts"}', /none.ts/],
      ['{"main":"worker.mjs","migrations":[{"new_classes":["Gone"]}]}', /export the class Gone/],
      ['{"main":"worker.mjs","migrations":[{"new_classes":["Note","note"]}]}', /class note, .*; it exports Note/],
    ];
    mistakes.push(['{"main":"worker.mjs","assets":{"run_worker_first":"/admin/*"}}', /run_worker_first must/]);
    await assert.rejects(world.hostProject(SITE, { env: { CLOUDFLARE_ENV: "renamed" } }), /another project hosts note/);
    for (const [config, error] of mistakes)
      await assert.rejects(world.hostProject(await copyWith(world, { "wrangler.jsonc": config })), error);
  });

  test("a lone file on Cloudflare's classes is hosted too", async () => {
    await world.host(path.join(import.meta.dirname, "chat/server.mjs"), { args: ["--listen", "0"] });
    assert.deepEqual(await (await world.fetch("chat/a/get-messages")).json(), []);

    const withoutGate = path.join(import.meta.dirname, "../bench/echo-object.mjs");
    await assert.rejects(world.host(withoutGate, { closed: true }), /echo-object needs `access`/);
  });
});

describe("a project's objects", { concurrency: true }, () => {
  test("sockets outlast sleep, and at Muster's port a deployment; a crash closes them", async (t) => {
    const world = await World.ofTest(t);
    const first = await world.hostProject(SITE, SLEEPY);
    const [own, direct] = [await open(first, "agents/note/a"), await open(world.server, "agents/note/a")];
    const { start } = await ask(own);
    await until("it has slept", async () => (await sleep(1_500).then(() => ask(own))).start !== start);
    const slow = call(first, "agents/note/a", "addSlowly", 2_000);
    await world.logged("adding slowly");
    const [second] = await Promise.all([world.hostProject(SITE), first.stop()]);
    const { tags, user } = await ask(direct);
    assert.deepEqual([await slow, tags, user, own.code, direct.code], [1, ["reader"], ["ada"], 1012, undefined]);
    await second.kill();
    await becomes(() => direct.code, 1012);
  });

  test("alarms and facets outlast a crash and a renaming, and projects are kept apart", async (t) => {
    const world = await World.ofTest(t);
    const note = (...args) => call(world.hosting, "agents/note/a", ...args);
    await world.hostProject(SITE);
    assert.deepEqual([await note("addInFacet"), await note("remind", 3_000)], [1, null]);
    await world.hosting.kill();
    const RENAMED = { args: ["--env", "renamed"] };
    await becomes(async () => (await showClass(world, "note")).hosts, 0);
    await assert.rejects(world.hostProject(SITE, RENAMED), /another project has data in note.*\(site\)/);
    const handover = { token: world.server.adminToken, body: { owner_id: world.owner.id } };
    await world.server.ok("PUT", "/api/v1/admin/agent-classes/note", handover);
    await world.hostProject(SITE, RENAMED);
    await world.logged("alarm 1");
    assert.deepEqual([await note("addInFacet"), await note("add")], [2, 2]);
    await world.hostProject(SITE, {
      args: ["--prefix", "Other"],
      runtime: path.join(import.meta.dirname, "node_modules/.bin/bun"),
    });
    assert.deepEqual([await note("add"), (await ask(await open(world.hosting, "agents/note/a"))).user], [1, ["ada"]]);
  });

  test("a handover says which data the next project cannot read", async (t) => {
    const world = await World.ofTest(t);
    const handover = { token: world.server.adminToken, body: { owner_id: world.owner.id } };
    const assign = (name) => world.server.ok("PUT", `/api/v1/admin/agent-classes/${name}`, handover);
    const hosting = await world.hostProject(SITE);
    await call(hosting, "agents/note/a", "add");

    const { warning } = await assign("note");
    assert.match(warning, /If Muster's Agent hosts this class next/);
    assert.equal((await assign("unused")).warning, undefined);
  });

  const KINDS = {
    "a Cloudflare project": (world) => world.hostProject(DIARY),
    "Muster's Agent class": (world) => world.host(path.join(DIARY, "agent.mjs")),
  };
  for (const [former, next] of [Object.keys(KINDS), Object.keys(KINDS).reverse()]) {
    test(`an instance with a state or schedules from ${former} does not start on ${next}`, async (t) => {
      const world = await World.ofTest(t);
      const diary = async (name, method) => (await world.fetch(`diary/${name}?do=${method}`)).json();
      const handOver = async (kind) => {
        await world.hosting.stop();
        await becomes(async () => (await showClass(world, "diary")).hosts, 0);
        const handover = { token: world.server.adminToken, body: { owner_id: world.owner.id } };
        await world.server.ok("PUT", "/api/v1/admin/agent-classes/diary", handover);
        await KINDS[kind](world);
      };

      await KINDS[former](world);
      const calls = {
        state: ["write", "clearSchedules"],
        schedules: ["write", "clearState"],
        cleared: ["write", "clearState", "clearSchedules"],
      };
      for (const [name, methods] of Object.entries(calls)) for (const method of methods) await diary(name, method);

      await handOver(next);
      assert.deepEqual(await diary("cleared", "read"), [null, 0]);
      for (const name of ["state", "schedules"]) {
        const refusal = new RegExp(`diary/${name}: .* it has (a )?${name}.* from ${former}`);
        diary(name, "read").catch(() => undefined);
        await until(`the host names the ${name}`, () => refusal.test(world.hosting.logs));
      }

      await handOver(former);
      assert.deepEqual(await diary("state", "read"), [{ entry: "kept" }, 0]);
      assert.deepEqual(await diary("schedules", "read"), [null, 1]);
    });
  }

  test("the host warns when a project turns the id of a named object into text", async (t) => {
    const world = await World.ofTest(t);
    const worker = `import site from "./worker.mjs";
      export * from "./worker.mjs";
      export default {
        fetch(request, env) {
          if (request.url.includes("/named")) return Response.json(env.Note.idFromName("ada@example.com").toString());
          if (request.url.includes("/unique")) return Response.json(env.Note.newUniqueId().toString());
          console.error("routed");
          return site.fetch(request, env);
        },
      };`;
    const config = { main: "ids.mjs", durable_objects: { bindings: [{ name: "Note", class_name: "Note" }] } };
    const folder = await copyWith(world, { "ids.mjs": worker, "wrangler.jsonc": JSON.stringify(config) });
    const hosting = await world.hostProject(folder);

    await call(hosting, "unique");
    for (const count of [1, 2]) assert.equal(await call(hosting, "agents/note/a", "add"), count);
    await becomes(() => hosting.logs.match(/routed/g)?.length, 2);
    assert.doesNotMatch(hosting.logs, /can read the name/);

    await call(hosting, "named");
    await world.logged("can read the name");
  });

  test("data follows a project that is moved, named or transferred, and no other", async (t) => {
    const world = await World.ofTest(t);
    const config = (fields) =>
      JSON.stringify({
        main: "worker.mjs",
        durable_objects: { bindings: [{ name: "Note", class_name: "Note" }] },
        ...fields,
      });
    const folderWith = (fields) => copyWith(world, { "wrangler.jsonc": config(fields) });
    const addFrom = async (folder) => {
      const hosting = await world.hostProject(folder);
      const count = await call(hosting, "agents/note/a", "add");
      await hosting.stop();
      await becomes(async () => (await showClass(world, "note")).hosts, 0);
      return count;
    };

    assert.equal(await addFrom(await folderWith({})), 1);
    await assert.rejects(addFrom(await folderWith({ vars: { OTHER: 1 } })), /another project has data/);
    const moved = await folderWith({});
    assert.equal(await addFrom(moved), 2);
    await writeFile(path.join(moved, "wrangler.jsonc"), config({ name: "shop" }));
    assert.equal(await addFrom(moved), 3);
    const migrations = [{ transferred_classes: [{ from: "Note", from_script: "shop", to: "Note" }] }];
    const store = await folderWith({
      name: "store",
      migrations,
      kv_namespaces: [{ binding: "CACHE" }],
      main: "mail.mjs",
    });
    const withEmail =
      'import site from "./worker.mjs"; export * from "./worker.mjs"; export default { ...site, email() {} };';
    await writeFile(path.join(store, "mail.mjs"), withEmail);
    assert.equal(await addFrom(store), 4);
    assert.match(world.hosting.logs, /email\(\) handler is never called/);
    assert.equal((await showClass(world, "note")).project, "store");
  });

  test("a project without a name is deployed to a new folder with new code, while its old host runs", async (t) => {
    const world = await World.ofTest(t);
    const release = (name, version) =>
      copyWith(world, {
        "package.json": JSON.stringify({ name }),
        "wrangler.jsonc": JSON.stringify({
          main: "worker.mjs",
          vars: { version },
          durable_objects: { bindings: [{ name: "Note", class_name: "Note" }] },
        }),
      });

    for (const version of [1, 2])
      assert.equal(
        await call(await world.hostProject(await release("shop", version)), "agents/note/a", "add"),
        version,
      );
    await assert.rejects(world.hostProject(await release("blog", 3)), /another project hosts note/);
  });

  test("a class with data needs its package and a migration, and a deleted one is reported", async (t) => {
    const world = await World.ofTest(t);
    await call(await world.hostProject(await copyWith(world, {})), "agents/note/a", "add");
    const otherPackage = await copyWith(world, { "package.json": '{"name":"blog"}' });
    await assert.rejects(world.hostProject(otherPackage), /another project hosts/);

    const hostWith = async (code, migrations) => {
      const config = JSON.stringify({ name: "site", main: "other.mjs", migrations });
      return world.hostProject(await copyWith(world, { "wrangler.jsonc": config, "other.mjs": code }));
    };
    const page = { new_sqlite_classes: ["Page"] };
    await assert.rejects(hostWith("export class Page {}", [page]), /note has data but no binding/);

    const deletion = [{ new_sqlite_classes: ["Note", "Unused"] }, { deleted_classes: ["Note", "Unused"] }];
    await hostWith("export class Page {}", [...deletion, page]);
    await world.logged("muster class remove note");
    assert.doesNotMatch(world.hosting.logs, /unused/);
  });

  test("a KV namespace never starts empty after a rename", async (t) => {
    const world = await World.ofTest(t);
    const folder = await copyWith(world, {});
    const hostAs = async (fields, cwd = folder) => {
      await writeFile(path.join(cwd, "wrangler.jsonc"), JSON.stringify({ main: "worker.mjs", ...fields }));
      return world.hostProject(cwd);
    };
    const kv_namespaces = [{ binding: "CACHE" }];
    const first = await hostAs({ name: "shop", kv_namespaces });
    await call(first, "env/CACHE", "put", "key", "value");
    await first.stop();

    const newId = [{ binding: "CACHE", id: "new" }];
    await assert.rejects(hostAs({ name: "shop", kv_namespaces: newId }), /a KV namespace in shop-kv has data but no/);
    await assert.rejects(hostAs({ name: "store", kv_namespaces }), /shop-kv has data but no binding/);

    const migrations = [{ transferred_classes: [{ from: "Note", from_script: "shop", to: "Note" }] }];
    const durable_objects = { bindings: [{ name: "Note", class_name: "Note" }] };
    const moved = { name: "store", kv_namespaces, durable_objects, migrations };
    await assert.rejects(hostAs(moved, await copyWith(world, {})), /shop-kv has data but no binding/);

    const [transfer] = await codeBlocks("docs/cloudflare.md", "Renaming and moving data");
    const renamed = await hostAs({ name: "store", kv_namespaces, migrations: [JSON.parse(transfer.code)] });
    assert.equal(await call(renamed, "env/CACHE", "get", "key"), "value");
  });

  test("work that nobody awaits ends before sleep, and an emptied object leaves nothing", async (t) => {
    const world = await World.ofTest(t);
    await call(await world.hostProject(SITE, SLEEPY), "agents/note/a", "addUnawaited", 2_500);
    await world.logged("unawaited 1");
    for (const args of [["remind", 1e7], ["clear"]]) await call(world.hosting, "agents/note/a", ...args);
    await becomes(() => list(world.server, world.owner, "instances"), []);
  });

  test("a request leaves only when the write before it is stored", async (t) => {
    const world = await World.ofTest(t);
    const seen = [];
    const url = await listen(world, async (request, response) => {
      if (seen.push(request.url) === 1) world.server.process.kill("SIGSTOP");
      response.end();
    });
    const reported = call(await world.hostProject(SITE), "agents/note/a", "addAndReport", url);
    await until("Muster is stopped", () => seen.length > 0).then(() => sleep(500));
    seen.push("continued");
    world.server.process.kill("SIGCONT");
    assert.deepEqual([await reported, seen], [null, ["/before", "continued", "/1"]]);
  });
});

// This test runs alone, because each insert blocks the host's event loop. Beside the concurrent tests above, a busy
// machine can stretch an insert beyond the 6 seconds after which a host gives up its instances.
test("a large database moves whole, and ends at 128 MiB", async (t) => {
  const [world, megabytes] = [await World.ofTest(t), sized(12, 130)];
  const query = (sql) => call(world.hosting, "agents/note/a", "query", sql);
  const insert = (rows) =>
    query(`WITH n (v) AS (SELECT 1 UNION SELECT v + 1 FROM n LIMIT ${rows}) INSERT INTO t SELECT zeroblob(1e6) FROM n`);
  await world.hostProject(SITE);
  assert.deepEqual(
    [await query("CREATE TABLE t (v)"), await insert(megabytes), await insert(135 - megabytes)],
    [[], [], 500],
  );
  await world.logged("SQLITE_FULL");
  await world.hosting.stop().then(() => world.hostProject(SITE));
  assert.deepEqual(
    [await query("SELECT sum(length(v)) FROM t"), await query("PRAGMA quick_check")],
    [[[megabytes * 1e6]], [["ok"]]],
  );
});
