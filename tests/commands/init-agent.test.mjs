// `muster init NAME`, and how commands find `muster dev`.

import assert from "node:assert/strict";
import { existsSync } from "node:fs";
import { chown, mkdir, readdir, readFile, rm, stat, writeFile } from "node:fs/promises";
import { createServer, request as forward } from "node:http";
import { text } from "node:stream/consumers";
import { after, before, test } from "node:test";
import { parseEnv } from "node:util";
import { muster, scratch } from "../harness/cli.mjs";
import { money } from "../harness/money.mjs";
import { Server, until } from "../harness/server.mjs";

let server;
before(async () => (server = await Server.start()));
after(() => server.end());

const asOperator = (route) => server.ok("GET", `/api/v1${route}`, { token: server.adminToken });
const usersNamed = async (name) => (await asOperator("/admin/users?limit=100")).filter((user) => user.name === name);

/** A folder in which `muster dev` seems to have started the test's server. */
class DevFolder {
  static async open(t, url = server.url) {
    const home = await scratch();
    t.after(home.remove);
    await mkdir(home.file(".muster"));
    await writeFile(home.file(".muster/url"), url);
    await writeFile(home.file(".muster/operator-token"), server.adminToken);
    return Object.assign(new DevFolder(), home);
  }

  /** `line` is a list of arguments, or a string with spaces between them. */
  run(line, { folder = ".", env } = {}) {
    return muster(Array.isArray(line) ? line : line.split(" "), { cwd: this.file(folder), env });
  }

  async succeeds(line, options) {
    const { code, stdout, stderr } = await this.run(line, options);
    assert.equal(code, 0, stderr);
    return stdout + stderr;
  }

  async fails(line, message, options) {
    const { code, stderr } = await this.run(line, options);
    assert.match(stderr, message);
    assert.equal(code, 1);
  }

  envText(folder) {
    return readFile(this.file(`${folder}/.env`), "utf8");
  }

  /** The agent whose key is in the folder, with that key. */
  async agent(folder) {
    const key = parseEnv(await this.envText(folder)).MUSTER_KEY;
    return { key, ...(await server.ok("GET", "/api/v1/agents/me", { key })) };
  }
}

/** Starts an HTTP server for one test, and returns its URL. */
async function listen(t, handle) {
  const listener = createServer(handle);
  await new Promise((resolve) => listener.listen(0, "127.0.0.1", resolve));
  t.after(() => listener.close().closeAllConnections());
  return `http://127.0.0.1:${listener.address().port}`;
}

test("a second run changes nothing, and other options are applied or rejected", async (t) => {
  const home = await DevFolder.open(t);
  const command = "init buyer --owner shop --balance 20 --app till";
  await home.succeeds(command);
  const buyer = await home.agent("buyer");
  assert.deepEqual([buyer.did, buyer.visible_to, buyer.takes_work_from], ["did:web:buyer", "owner", "owner"]);
  assert.equal((await stat(home.file("buyer/.env"))).mode & 0o077, 0);

  const edited = `MODEL=small\n${await home.envText("buyer")}`;
  await writeFile(home.file("buyer/.env"), edited);
  assert.doesNotMatch(await home.succeeds(command), /new/);
  await home.fails("init buyer --owner shop --balance 30", /opening balance other than 30.*muster money credit/);
  await home.fails("init buyer --owner shop --balance 0", /must be above zero/);
  await home.fails("init buyer --owner rival", /not to rival/);
  await home.fails("init buyer", /not to dev/);
  await home.fails("init buyer --owner shop --app other", /already bound to the app "till"/);
  await home.fails("init typo --owner shop --did did:web:buyer", /the DID of the agent "buyer"/);
  await home.fails("init other --owner rival --folder buyer", /belongs to another agent, did:web:buyer/);
  await home.fails("init other --owner rival --open-to buyer", /--open-to must be/);

  assert.equal(await home.envText("buyer"), edited);
  assert.deepEqual(await money(server, buyer), ["20", "0"]);
  assert.equal((await asOperator(`/agents/${buyer.id}/credentials`)).length, 1);
  assert.deepEqual(await usersNamed("rival"), []);
  assert.deepEqual((await readdir(home.folder)).sort(), [".muster", "buyer"]);
  const tokens = await asOperator(`/admin/users/${buyer.owner_user_id}/tokens`);
  assert.deepEqual(
    tokens.filter((token) => !token.revoked_at),
    [],
  );

  const friend = await server.agent();
  await home.succeeds(`init buyer --owner shop --open-to ${friend.did}`);
  await home.succeeds("init buyer --owner shop");
  const opened = await home.agent("buyer");
  assert.deepEqual([opened.visible_to, opened.takes_work_from], [[friend.id], [friend.id]]);
});

test("a run that loses the response to any of its changes is completed by the next", async (t) => {
  let changesLeft;
  const url = await listen(t, (request, response) => {
    const { method, headers } = request;
    const upstream = forward(server.url + request.url, { method, headers }, (answer) => {
      const isChange = method !== "GET" && !request.url.includes("/tokens");
      if (isChange && --changesLeft === 0) return response.destroy();
      answer.pipe(response.writeHead(answer.statusCode, answer.headers));
    });
    request.pipe(upstream);
  });
  const home = await DevFolder.open(t, url);

  let lostChange = 0;
  for (let wasInterrupted = true; wasInterrupted;) {
    const name = `cut-${++lostChange}`;
    const command = `init ${name} --owner ${name} --balance 5 --open-to everybody --app ${name}`;
    changesLeft = lostChange;
    wasInterrupted = (await home.run(command)).code !== 0;
    changesLeft = Number.POSITIVE_INFINITY;
    await home.succeeds(command);

    const agent = await home.agent(name);
    assert.equal(agent.takes_work_from, "everybody");
    assert.ok(agent.public_key);
    assert.deepEqual(await money(server, agent), ["5", "0"]);
    assert.equal((await usersNamed(name)).length, 1);
    const apps = (await asOperator("/apps?limit=100")).filter((app) => app.name === name);
    assert.deepEqual(
      apps.map((app) => app.agents),
      [[agent.id]],
    );
  }
  // The changes are the owner, the agent, its public key, the deposit, the access list, the app and the binding.
  assert.equal(lostChange - 1, 7);
});

test("a lost signing key is replaced only on request, and a lost agent key at once", async (t) => {
  const home = await DevFolder.open(t);
  await home.succeeds("init loser");
  const first = await home.agent("loser");
  const [signingKey] = /MUSTER_SIGNING_KEY=.*\n/.exec(await home.envText("loser"));

  await writeFile(home.file("loser/.env"), `${signingKey}MUSTER_KEY=ap_unknown\n`);
  assert.match(await home.succeeds("init loser"), /other keys still work/);
  assert.match(await home.envText("loser"), /^# MUSTER_KEY=ap_unknown$/m);
  assert.equal((await home.agent("loser")).public_key, first.public_key);

  await writeFile(home.file("loser/.env"), `${signingKey}MUSTER_URL=${server.url}/other\n`);
  await home.fails("init loser", /is for the node at .*other/);

  await rm(home.file("loser/.env"));
  await home.fails("init loser", /already has a signing key.*--replace-signing-key/);
  assert.ok(!existsSync(home.file("loser/.env")));
  await home.succeeds("init loser --replace-signing-key");
  const second = await home.agent("loser");
  assert.equal(second.id, first.id);
  assert.notEqual(second.public_key, first.public_key);
  assert.match(await home.succeeds("init loser --replace-signing-key"), /Keys: .* \(kept\)/);
});

test("runs at the same time share one owner and one app", async (t) => {
  const home = await DevFolder.open(t);
  const names = ["ant", "bee", "ant", "fly"];
  await Promise.all(names.map((name) => home.succeeds(`init ${name} --owner hive --balance 1 --app comb`)));
  const agents = await Promise.all(["ant", "bee", "fly"].map((name) => home.agent(name)));
  assert.equal((await usersNamed("hive")).length, 1);
  assert.deepEqual(await money(server, agents[0]), ["1", "0"]);
  const [app] = (await asOperator("/apps?limit=100")).filter(({ name }) => name === "comb");
  assert.deepEqual(app.agents.sort(), agents.map(({ id }) => id).sort());

  await home.succeeds("user create hive");
  await home.succeeds("init ant --owner hive");
  await home.fails("init wasp --owner hive", /several users are named hive/);
  await home.succeeds(`init wasp --owner ${agents[0].owner_user_id}`);

  await home.succeeds("app namespaces comb");
  await home.succeeds("init moth --owner attic --app comb");
  await home.fails("app remove comb", /several apps are named comb/);
});

/** Starts a proxy to the server. `beforePatch` may delay or replace the body of each PATCH request. */
function interceptPatches(t, beforePatch) {
  return listen(t, async (request, response) => {
    const { method } = request;
    let body = await text(request);
    if (method === "PATCH") body = JSON.stringify(await beforePatch(JSON.parse(body)));

    const headers = { ...request.headers, "content-length": Buffer.byteLength(body) };
    const upstream = forward(server.url + request.url, { method, headers }, (answer) =>
      answer.pipe(response.writeHead(answer.statusCode, answer.headers)),
    );
    upstream.end(body);
  });
}

async function assertAppHasAgents(appName, agents) {
  const app = (await asOperator("/apps?limit=100")).find(({ name }) => name === appName);
  assert.deepEqual(app.agents.sort(), agents.map(({ id }) => id).sort());
}

test("runs in different folders that bind agents at the same time lose no binding", async (t) => {
  const first = await DevFolder.open(t);
  await first.succeeds("init queen --owner nest --app mound");

  // Every run has read the app before any of them changes it.
  const names = ["scout", "nurse", "guard"];
  const heldPatches = [];
  const url = await interceptPatches(t, async (changes) => {
    heldPatches.push(changes);
    await until("every run is about to change the app", () => heldPatches.length >= names.length);
    return changes;
  });

  const setUp = async (name) => {
    const home = await DevFolder.open(t, url);
    await home.succeeds(`init ${name} --owner nest --app mound`);
    return home.agent(name);
  };
  await assertAppHasAgents("mound", [await first.agent("queen"), ...(await Promise.all(names.map(setUp)))]);
});

test("add_agents accepts only free agents of the app's owner, and can be repeated", async () => {
  const owner = await server.user();
  const [free, taken, foreign] = [await server.agent({ owner }), await server.agent({ owner }), await server.agent()];
  const create = (body) => server.ok("POST", "/api/v1/apps", { token: owner.token, body });
  assert.deepEqual((await create({ name: "full", add_agents: [taken.id] })).agents, [taken.id]);

  const app = await create({ name: "open" });
  const statuses = [];
  for (const agent of [free, free, taken, foreign]) {
    const body = { add_agents: [agent.id] };
    statuses.push((await server.request("PATCH", `/api/v1/apps/${app.id}`, { token: owner.token, body })).status);
  }
  assert.deepEqual(statuses, [200, 200, 422, 422]);
  await assertAppHasAgents("open", [free]);
});

test("an update of an app merges its settings, and names the agents that it has removed", async () => {
  const owner = await server.user();
  const [kept, dropped] = [await server.agent({ owner }), await server.agent({ owner })];
  const required = { agent_id: kept.id, targets: ["chat"] };
  const end_users = { ...required, turns_per_minute: 5, task: { deadline_ms: 60_000, budget: { tokens: 9 } } };
  const body = { name: "shrinking", agents: [kept.id, dropped.id], end_users };
  const { id } = await server.ok("POST", "/api/v1/apps", { token: owner.token, body });
  const change = (end_users) =>
    server.request("PATCH", `/api/v1/apps/${id}`, { token: owner.token, body: { end_users } });

  const merged = (await change({ targets: ["*"], task: { deadline_ms: 90_000 } })).data.end_users;
  assert.deepEqual(merged, { ...end_users, targets: ["*"], task: { deadline_ms: 90_000, budget: { tokens: 9 } } });
  const reduced = (await change({ turns_per_minute: null, task: { budget: null } })).data.end_users;
  assert.deepEqual(reduced, { ...required, targets: ["*"], task: { deadline_ms: 90_000 } });
  for (const wrong of [{ agent_id: null }, { turns_per_minut: null }, { task: { budgett: { tokens: 1 } } }])
    assert.equal((await change(wrong)).status, 422, JSON.stringify(wrong));

  const bind = () => muster(["app", "bind", id, kept.id, "--url", server.url, "--token", owner.token]);
  const { stdout, stderr } = await bind();
  assert.deepEqual(JSON.parse(stdout).unbound_agents, [dropped.id]);
  assert.match(stderr, new RegExp(`no longer bound to the app: ${dropped.id}`));
  assert.equal((await bind()).stderr, "");
});

test("a user token sets up only that user's agents", async (t) => {
  const home = await DevFolder.open(t);
  const user = await server.user();
  const env = { MUSTER_URL: server.url, MUSTER_ADMIN_TOKEN: user.token };
  for (const outcome of [/\(new\)/, /\(kept\)/])
    assert.match(await home.succeeds("init mine --open-to everybody --app own", { env }), outcome);
  const mine = await home.agent("mine");
  assert.equal(mine.owner_user_id, user.id);

  for (const flag of ["--balance 1", "--owner x", "--replace-signing-key"])
    await home.fails(`init mine ${flag}`, /requires the operator token/, { env });
  for (const audience of ["everybody", "owner"]) {
    await home.succeeds(`init ${audience} --open-to ${audience}`);
    await home.fails(`init ${audience} --folder taken`, /someone else already has the DID/, { env });
  }
  assert.ok(!existsSync(home.file("taken/.env")));
  await home.fails(`init third --token ${mine.key}`, /requires a user token/, { env });
});

test("a name may have any letters, but is not a path", async (t) => {
  const home = await DevFolder.open(t);
  const command = ["init", "Büro 1", "--owner", "Städtische Werke"];
  await home.succeeds(command);
  assert.doesNotMatch(await home.succeeds(command), /new/);
  const agent = await home.agent("Büro 1");
  assert.deepEqual([agent.name, agent.did], ["Büro 1", "did:web:B%C3%BCro%201"]);
  for (const name of [".", "..", "a/b", "a/", " "]) await home.fails(["init", name], /cannot be the name/);
});

test("commands find muster dev from a subfolder, and send its token nowhere else", async (t) => {
  const home = await DevFolder.open(t);
  await mkdir(home.file("deep/down"), { recursive: true });
  const folder = "deep/down";
  const report = await home.succeeds("init nested --folder . --balance 2", { folder, env: { MUSTER_CLIENT_KEY: "x" } });
  assert.match(report, /MUSTER_CLIENT_KEY has another value in this shell/);
  assert.match(await home.succeeds("money balances", { folder }), /nested +2 /);

  const credentials = [];
  const url = await listen(t, (request, response) => {
    credentials.push(request.headers.authorization);
    response.writeHead(404).end();
  });
  for (const env of [{ MUSTER_URL: url }, { MUSTER_HTTP_LISTEN: new URL(url).host }])
    await home.fails("init nested", /404/, { folder, env });
  assert.deepEqual(credentials, [undefined, undefined]);

  // Only root can give a folder to another user.
  if (process.getuid() !== 0) return;
  await chown(home.file(".muster"), 1, 1);
  await home.fails(`money balances --url ${server.url}`, /401/, { folder });
});
