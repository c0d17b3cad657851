// `muster dev`, `muster init` and `muster run`.

import assert from "node:assert/strict";
import { chmod, chown, link, lstat, readFile, rm, stat, symlink, writeFile } from "node:fs/promises";
import path from "node:path";
import { describe, test } from "node:test";
import { send } from "../harness/http.mjs";
import { binary, freePort } from "../harness/server.mjs";
import { Signer } from "../harness/signer.mjs";
import { answer, onNode, Project } from "../libraries/lib/project.mjs";

const command = (project, ...args) => project.start([path.resolve(binary()), ...args]);

async function dev(project, ...args) {
  const node = await command(
    project,
    "dev",
    "--listen",
    `127.0.0.1:${(project.port ??= await freePort())}`,
    ...args,
  ).says(/muster run/);
  await project.readEnv();
  return node;
}

describe("muster dev", () => {
  test("it keeps what .env has, and finds all as it was when it starts again", async (t) => {
    const project = await Project.empty(t);
    const file = project.home.file(".env");
    const own = '# f\xfcr uns\r\nOPENAI_API_KEY="sk x"\r\nexport MUSTER_KEY=ap_of_production\r\nLAST=1';
    await writeFile(file, own);
    let node = await dev(project, "--set", "tasks.retention_ms=6h");
    await node.says(/tasks\.retention_ms is under a day/);
    await node.says(/administrative change/);
    assert.match(node.out, /MUSTER_KEY: a new key was created, because this node rejected the old key/);
    const written = await readFile(file, "utf8");
    const replaced = `# export MUSTER_KEY=ap_of_production\r\nexport MUSTER_KEY=${project.env["export MUSTER_KEY"]}`;
    assert.ok(written.startsWith(`${own.replace(/export.*production/, replaced)}\r\nMUSTER_URL=`), written);
    const { id } = await project.submit([]);
    assert.equal(await node.kill("SIGINT"), 0);

    node = await dev(project);
    assert.equal(await readFile(file, "utf8"), written);
    assert.equal(await command(project, "dev", "--listen", "127.0.0.1:0").ended, 1);
    assert.match((await command(project, "tasks").succeeds()).out, new RegExp(id));
    await node.kill();

    await rm(file);
    node = await dev(project);
    assert.equal((await stat(file)).mode & 0o077, 0);
    await project.client.task(id).cancel();
    assert.equal(JSON.parse((await command(project, "agents", "--json").succeeds()).out).length, 2);
    await node.kill();

    await dev(project, "--data-dir", "another store");
    await assert.rejects(project.client.task(id).result(), { code: "not_found" });
  });

  test("strangers cannot register, and its link signs in unless another site leads there", async (t) => {
    const project = await Project.empty(t);
    const [consoleLink] = /http\S+console\S+/.exec((await dev(project)).out);
    const url = project.env.MUSTER_URL;
    const agent = { name: "x", did: "did:web:x", capabilities: [], pricing_model: "fixed", base_price: "0" };
    assert.equal(
      (await send(`${url}/api/v1/agents/register`, { method: "POST", body: JSON.stringify({ agent }) })).status,
      403,
    );
    const cookieOf = async (address, headers) =>
      (await fetch(address, { redirect: "manual", headers })).headers.get("set-cookie");
    assert.match(
      (await send(`${url}/console/agents`, { headers: { cookie: await cookieOf(consoleLink) } })).text,
      /callers/,
    );
    assert.deepEqual(
      [await cookieOf(consoleLink, { "sec-fetch-site": "cross-site" }), await cookieOf(consoleLink.slice(0, -4))],
      [null, null],
    );

    const headers = { origin: url, cookie: await cookieOf(consoleLink) };
    await fetch(`${url}/console/sign-out`, { method: "POST", headers, redirect: "manual" });
    const afterwards = await send(`${url}/console/agents`, { headers: { cookie: await cookieOf(consoleLink) } });
    assert.equal(afterwards.status, 401, "signing out ends the link");
  });
});

describe("on a node that runs", () => {
  const open = onNode();

  test("init needs a token, and with the operator's makes one user however often it runs", async (t) => {
    const { server } = await open(t);
    for (const project of [await Project.empty(t), await Project.empty(t)]) {
      const refused = await command(project, "init", "--url", server.url).says(/--token/);
      assert.equal(await refused.ended, 1);
      await assert.rejects(project.readEnv(), { code: "ENOENT" });
      await command(project, "init", "--url", server.url, "--token", server.adminToken).succeeds();
      assert.ok(await (await project.readEnv()).client.userToken("u", { targets: ["any"] }));
    }
    const users = await server.ok("GET", "/api/v1/admin/users", { token: server.adminToken });
    assert.equal(users.filter(({ name }) => name === "dev").length, 1);
  });

  test("init lets only the clients change rules, and end users reach only what is then named", async (t) => {
    const { server } = await open(t);
    const project = await Project.empty(t);
    const access = ["--url", server.url, "--token", (await server.user()).token];
    await command(project, "init", ...access).succeeds();
    const { env, client } = await project.readEnv();

    const setRule = async (key) =>
      (await server.request("PUT", "/api/v1/rules/cap", { key, body: { running: 1 } })).status;
    assert.deepEqual([await setRule(env.MUSTER_KEY), await setRule(env.MUSTER_CLIENT_KEY)], [403, 200]);

    const token = await client.userToken("u", { targets: ["support"] });
    const body = { capability: "support", message: "Hello" };
    const chat = () => server.request("POST", "/api/v1/conversations/c/turns", { token, body });
    assert.match((await chat()).error.message, /muster app targets/);
    await command(project, "app", "targets", "dev", "support", ...access).succeeds();
    assert.equal((await chat()).status, 201);
  });

  test("init checks its token, replaces another user's keys, and says what it did", async (t) => {
    const project = await open(t);
    const { server, owner } = project;
    const init = (token) => command(project, "init", "--url", server.url, "--token", token);
    const first = project.env;
    for (const wrong of ["wrong", first.MUSTER_KEY]) assert.equal(await init(wrong).ended, 1);
    assert.match((await init(owner.token).succeeds()).out, /MUSTER_KEY: kept/);
    assert.deepEqual((await project.readEnv()).env, first);

    const other = await server.user();
    assert.match(
      (await init(other.token).succeeds()).out,
      /MUSTER_KEY: a new key was created, because the old key does not belong to this user/,
    );
    const { MUSTER_KEY, MUSTER_CLIENT_KEY } = (await project.readEnv()).env;
    for (const key of [MUSTER_KEY, MUSTER_CLIENT_KEY])
      assert.equal((await server.ok("GET", "/api/v1/agents/me", { key })).owner_user_id, other.id);
  });

  test("init writes a signing key, unless the file or the shell has one, or the agent has a public key", async (t) => {
    const project = await open(t);
    const { server, owner, env } = project;
    const [file, assignment] = [project.home.file(".env"), /^MUSTER_SIGNING_KEY=(.*)\n/m];
    const seed = async () => assignment.exec(await readFile(file, "utf8"))?.[1];
    const forget = async () => writeFile(file, (await readFile(file, "utf8")).replace(assignment, ""));
    const args = [path.resolve(binary()), "init", "--url", server.url, "--token", owner.token];
    const init = async (shell) => (await project.start(args, shell).succeeds()).out;
    const first = await seed();
    assert.match(first, /^[A-Za-z0-9+/]{43}=$/);
    assert.match(await init(), /MUSTER_SIGNING_KEY: kept/);
    assert.equal(await seed(), first);
    await forget();
    assert.match(
      await init({ MUSTER_SIGNING_KEY: first }),
      /not written, because this shell already sets the variable/,
    );
    assert.match(await init(), /MUSTER_SIGNING_KEY: new/);
    assert.notEqual((await seed()) ?? first, first);
    await forget();
    await server.ok("PUT", "/api/v1/agents/me/public_key", {
      key: env.MUSTER_KEY,
      body: { public_key: new Signer().publicKey },
    });
    assert.match(await init(), /not written, because the workers' agent already has a public key/);
    assert.equal(await seed(), undefined);
  });

  test("init lets the workers publish, also in an older project, and leaves them in another app", async (t) => {
    const project = await Project.empty(t);
    const { server } = await open(t);
    const token = server.adminToken;
    const init = () => command(project, "init", "--url", server.url, "--token", token).succeeds();
    await init();
    const key = (await project.readEnv()).env.MUSTER_KEY;
    const publish = async () =>
      (await server.request("POST", "/v1/channels/news/publish", { token: key, body: { data: 1 } })).status;
    assert.equal(await publish(), 200);
    const workers = await server.ok("GET", "/api/v1/agents/me", { key });
    const appOfWorkers = async () =>
      (await server.ok("GET", "/api/v1/apps", { token })).find(({ agents }) => agents.includes(workers.id));
    const app = await appOfWorkers();
    const unbind = () =>
      server.ok("PATCH", `/api/v1/apps/${app.id}`, { token, body: { agents: [app.end_users.agent_id] } });
    await unbind();
    assert.equal(await publish(), 401);
    await init();
    assert.deepEqual([await publish(), (await appOfWorkers()).agents.length], [200, 2]);
    await unbind();
    const headers = { "x-user-id": workers.owner_user_id };
    await server.ok("POST", "/api/v1/apps", { token, headers, body: { name: "own", agents: [workers.id] } });
    assert.deepEqual([(await init()).err, (await appOfWorkers()).name], ["", "own"]);
  });

  test("init keeps the links, owner, mode and byte order mark of .env", async (t) => {
    const project = await open(t);
    const { server, owner, env } = project;
    const [file, shared, otherName] = [".env", "shared", "other name"].map((name) => project.home.file(name));
    const keys = `MUSTER_KEY=${env.MUSTER_KEY}\nMUSTER_CLIENT_KEY=${env.MUSTER_CLIENT_KEY}\nMUSTER_SIGNING_KEY=own`;
    const assignment = (url) => `MUSTER_URL="${url}" # für uns\n`;
    await writeFile(shared, "");
    await chmod(shared, 0o640);
    if (process.getuid() === 0) await chown(shared, 1_000, 33);
    await link(shared, otherName);
    await rm(file);
    await symlink(shared, file);
    const access = async () => stat(file).then(({ uid, gid, mode }) => ({ uid, gid, mode }));
    const before = await access();
    const content = `\ufeff${assignment("old")}CHAT=$MUSTER_URL/chat\n${keys}`;
    const init = () => command(project, "init", "--url", server.url, "--token", owner.token);
    await writeFile(shared, content, "utf16le");
    const rejected = init();
    assert.equal(await rejected.ended, 1);
    assert.match(rejected.err, /save it as UTF-8/);
    assert.equal(await readFile(otherName, "utf16le"), content);

    await writeFile(shared, content);
    await init().succeeds();
    assert.equal(
      await readFile(otherName, "utf8"),
      `\ufeff# ${assignment("old")}${assignment(server.url)}CHAT=$MUSTER_URL/chat\n${keys}`,
    );
    assert.deepEqual(await access(), before);
    assert.ok((await lstat(file)).isSymbolicLink());
  });

  test("run asks questions, and prints only the answer to standard output", async (t) => {
    const project = await open(t);
    await project.startFile(
      "worker.mjs",
      `import { Fatal, Worker } from "muster-agents";
      await new Worker()
        .task("ask", async (task) => [await task.approve("Pay?"), await task.ask("Zip?"), await task.ask("Count?", { schema: { type: "integer" } })])
        .task("wait", async (task) => task.ask("Elsewhere?"))
        .task("echo", async (task) => (await task.history()).map(({ text }) => text).join("|"))
        .task("draw", async (task) => void (await task.file("x", { name: task.input.name })))
        .task("fail", () => { throw new Fatal("no way"); })
        .run();`,
    );
    const asking = command(project, "run", "ask", "hello");
    asking.process.stdin.end("maybe\n Yes\r\n12345\nmany\n3");
    assert.deepEqual(JSON.parse((await asking.succeeds()).out), [true, "12345", 3]);
    assert.match(asking.err, /Pay\? \[y\/n\]/);

    const waiting = await command(project, "run", "wait", "x").says(/Elsewhere/);
    await answer(project.client.task((await project.get("/tasks"))[0].id), "there");
    assert.equal((await waiting.succeeds()).out, "there");

    await command(project, "run", "echo", '{"a":1}', "-5", "--conversation", "c").succeeds();
    const piped = command(project, "run", "echo", "-", "-c", "c");
    piped.process.stdin.end("ü");
    assert.equal((await piped.succeeds()).out, '{"a":1} -5|{"a":1} -5|ü');
    const drawn = await command(project, "run", "draw", "--json", '{"name": "map.txt"}').succeeds();
    assert.match(drawn.out, /^File map\.txt: http/);
    assert.equal(await (await command(project, "run", "fail", "x").says(/no way/)).ended, 1);
  });

  test("run says at which step its task is held, and ends after a rollback", async (t) => {
    const project = await open(t);
    const deploy = (step) =>
      project.startFile(
        `${step}.mjs`,
        `import { Worker } from "muster-agents";
        await new Worker().task("order", async (task) => [await task.step("${step}", () => 1), await task.ask("Ship?")]).run();`,
      );

    const first = await deploy("charge");
    const running = await command(project, "run", "order", "x").says(/Ship\?/);
    await first.kill("SIGTERM");
    await deploy("bill");
    running.process.stdin.write("yes\n");
    await running.says(/The task is held at .*charge/);

    await deploy("charge");
    assert.deepEqual(JSON.parse((await running.succeeds()).out), [1, "yes"]);
  });

  test("run says when no worker is there, and Ctrl-C cancels its task", async (t) => {
    const project = await open(t);
    const running = await command(project, "run", "typo", "x").says(/No worker for "typo"/);
    assert.equal(await running.kill("SIGINT"), 1);
    assert.equal((await project.get("/tasks"))[0].status, "cancelled");
    await command(await Project.empty(t), "run", "a", "b").says(/muster dev/);
  });
});
