// The command line as people use it: tokens out of files, addresses as they are typed, lists between commas; and what the
// operator sees.

import assert from "node:assert/strict";
import { createServer } from "node:http";
import { after, before, describe, test } from "node:test";
import { muster } from "../harness/cli.mjs";
import { cast, freePort, Server, sleep } from "../harness/server.mjs";
import { complete } from "../harness/streams.mjs";

let server;
before(async () => (server = await Server.start()));
after(() => server.end());

let count = 0;

/** Runs a command against the server: its answer, or what it says when it fails. */
async function run(args, { token = server.adminToken, url = server.url } = {}) {
  const { code, stdout, stderr } = await muster(args, { env: { MUSTER_URL: url, MUSTER_ADMIN_TOKEN: token } });
  return code === 0 ? JSON.parse(stdout) : stderr;
}

const register = (more, as) =>
  run(["agent", "register", "--name", "Coder", "--did", `did:web:coder-${process.pid}-${count++}`, ...more], as);

test("a token may have a line end or quotes around it, and an address a slash behind it or no scheme", async () => {
  const token = server.adminToken;
  for (const shown of [token, `${token}\n`, `${token}\r\n`, `"${token}"`, ` ${token} `]) {
    assert.equal((await run(["user", "create", "Ada"], { token: shown })).name, "Ada", JSON.stringify(shown));
  }
  for (const url of [
    `${server.url}/`,
    `127.0.0.1:${server.port}`,
    `localhost:${server.port}`,
    `HTTP://127.0.0.1:${server.port}/api/v1/`,
    `${server.url}\r`,
  ]) {
    assert.equal((await run(["ready"], { url })).status, "ready", JSON.stringify(url));
  }
  assert.match(await run(["user", "create", "Ada"], { token: "op_\u0001x" }), /the token contains invalid characters/);
});

test("capabilities are a list between commas, and found in any letter case", async () => {
  const { agent } = await register(["--capability", "Code,text", "--capability", "draw, Übersetzen"]);
  assert.deepEqual(agent.capabilities, ["Code", "text", "draw", "Übersetzen"]);
  const other = await server.agent({ capabilities: ["code"] });
  const key = other.key;
  const found = async (query) =>
    (await server.ok("GET", `/api/v1/agents/discover?status=any&capability=${query}`, { key })).map(({ id }) => id);
  for (const query of ["code", "Code", "CODE"])
    assert.deepEqual((await found(query)).sort(), [agent.id, other.id].sort(), query);
  assert.deepEqual(await found(encodeURIComponent("übersetzen")), [agent.id]);
  const capabilities = await server.ok("GET", "/api/v1/capabilities", { key });
  assert.deepEqual(
    capabilities.filter(({ capability }) => capability.toLowerCase() === "code"),
    [{ capability: "code", agents: 2 }],
  );
  // What is required is compared the same way.
  const payload = { task: { capability: "code" }, required_capabilities: ["CODE", "TEXT"] };
  const handed = await server.request("POST", "/api/v1/messages", {
    key,
    body: { to_agent_id: agent.id, type: "task_handoff", payload },
  });
  assert.equal(handed.status, 201, handed.text);
});

describe("an agent belongs to whoever's token registers it", () => {
  test("a user's token makes it the user's, by the command and by REST", async () => {
    const user = await server.user();
    const { agent } = await register([], { token: user.token });
    assert.deepEqual(
      (await server.ok("GET", "/api/v1/agents", { token: user.token })).map(({ id }) => id),
      [agent.id],
    );
    assert.deepEqual(
      (await run(["agent", "list"], { token: user.token })).map(({ id }) => id),
      [agent.id],
    );
    const body = {
      agent: {
        name: "A",
        did: `did:web:rest-${process.pid}`,
        capabilities: ["code"],
        pricing_model: "fixed",
        base_price: "1",
      },
    };
    const registered = await server.ok("POST", "/api/v1/agents/register", { token: user.token, body });
    assert.equal((await server.ok("GET", "/api/v1/agents", { token: user.token })).length, 2);
    assert.ok(registered.api_key.startsWith("ap_"));
  });

  test("a user's token registers one even where registration is closed", async () => {
    const closed = await Server.start({ set: ["accounts.open_registration=false"] });
    try {
      const user = await closed.user();
      const { agent } = await register([], { token: user.token, url: closed.url });
      assert.deepEqual(
        (await closed.ok("GET", "/api/v1/agents", { token: user.token })).map(({ id }) => id),
        [agent.id],
      );
      assert.match(await register([], { url: closed.url }), /^muster: 403/);
    } finally {
      await closed.end();
    }
  });

  test("the operator's token registers one, and an unknown token none", async () => {
    const { agent } = await register([]);
    assert.equal((await server.ok("GET", `/api/v1/agents/${agent.id}`, { token: server.adminToken })).id, agent.id);
    assert.match(await register([], { token: "ap_mistyped" }), /^muster: 401/);
  });
});

test("the operator reads everything, and changes nothing by it", async () => {
  const { user, client, provider, task } = await cast(server);
  await complete(server, provider, task, "done");
  const as = { token: server.adminToken };
  const listed = await run(["agent", "list"]);
  assert.ok(
    [client, provider].every(({ id }) => listed.some((agent) => agent.id === id)),
    "agents of everybody",
  );
  const message = await server.ok("POST", "/api/v1/messages", {
    key: client.key,
    body: { to_agent_id: provider.id, type: "note", payload: { text: "x" } },
  });
  const team = await server.ok("POST", "/api/v1/teams", {
    key: client.key,
    body: { name: "Team", members: [provider.id] },
  });
  const webhook = await server.ok("POST", "/api/v1/webhooks", {
    token: user.token,
    body: { url: "https://muster.example/hook" },
  });

  for (const path of [
    "agents",
    "agents/discover",
    "capabilities",
    "tasks",
    "hirings",
    "negotiations",
    "server-key",
    `agents/${client.id}`,
    `agents/${encodeURIComponent(client.did)}`,
    `agents/${client.id}/credentials`,
    `analytics/agents/${client.id}/metrics`,
    `analytics/agents/${client.id}/time-series?metric=tasks_completed`,
    `analytics/agents/${client.id}/revenue`,
    `analytics/agents/${client.id}/heatmap`,
    `tasks/${task.id}`,
    `tasks/${task.id}/timeline`,
    `tasks/${task.id}/messages`,
    `tasks/${task.id}/payments`,
    `tasks/${task.id}/stream`,
    `messages/${message.id}`,
    `messages/${message.id}/status`,
    `teams/${team.id}`,
    `teams/${team.id}/entries`,
    `ledger/balance?agent_id=${client.id}`,
  ]) {
    const answer = await server.request("GET", `/api/v1/${path}`, as);
    assert.equal(answer.status, 200, `${path}: ${answer.text}`);
  }
  const ids = async (path) => (await server.ok("GET", `/api/v1/${path}`, as)).map(({ id }) => id);
  assert.ok((await ids("tasks")).includes(task.id));

  // Lists that are kept for each say whose they want.
  for (const path of [
    "messages",
    "messages/dead-letters",
    "blocks",
    "teams",
    "payment-channels",
    "ledger/balance",
    "ledger/transactions",
  ]) {
    const unnamed = await server.request("GET", `/api/v1/${path}`, as);
    assert.deepEqual(
      [unnamed.status, unnamed.error.message],
      [
        403,
        "the operator token has no account of its own. Set the X-Agent-ID or X-User-ID header to the account that you want to read",
      ],
      path,
    );
    const named = await server.request("GET", `/api/v1/${path}`, { ...as, agent: client.id });
    assert.equal(named.status, 200, `${path}: ${named.text}`);
  }
  const ofUser = await server.request("GET", "/api/v1/messages", { ...as, headers: { "x-user-id": user.id } });
  assert.notEqual(
    ofUser.error?.message,
    "the operator token has no account of its own. Set the X-Agent-ID or X-User-ID header to the account that you want to read",
    "a user is somebody, too",
  );
  assert.ok((await ids("webhooks")).includes(webhook.id));
  assert.equal((await server.request("GET", `/api/v1/tasks/${crypto.randomUUID()}`, as)).status, 404);

  for (const [method, path] of [
    ["POST", "agents"],
    ["PUT", `agents/${client.id}`],
    ["POST", `messages/${message.id}/acknowledge`],
  ]) {
    const refused = await server.request(method, `/api/v1/${path}`, { ...as, agent: client.id, body: {} });
    assert.equal(refused.status, 401, `${method} ${path}`);
    assert.match(refused.error.message, /the operator token has read-only access/);
  }
});

/** A server that answers as it is told to: { url, asked, listen, close }. */
async function answering(answers) {
  const asked = [];
  const port = await freePort();
  const http = createServer((request, response) => {
    const name = `${request.method} ${request.url.split("?")[0]}`;
    if (name === "GET /api/v1/version") {
      return response.writeHead(200, { connection: "close" }).end('{"data": {"version": "0.3.0"}}');
    }
    asked.push(name);
    const [status, body] = answers[name] ?? [404, {}];
    response.writeHead(status, { "content-type": "application/json", connection: "close" }).end(JSON.stringify(body));
  });
  const listen = () => new Promise((resolve) => http.listen(port, "127.0.0.1", resolve));
  return { url: `http://127.0.0.1:${port}`, asked, listen, close: () => http.close() };
}

test("a command that is pasted with the one that starts the server waits for it, and not for long", async () => {
  const node = await answering({ "GET /api/v1/admin/users": [200, { data: [{ name: "Ada" }] }] });
  const listed = run(["user", "list"], { url: node.url });
  await sleep(500);
  assert.deepEqual(node.asked, []);
  await node.listen();
  assert.deepEqual(await listed, [{ name: "Ada" }]);
  node.close();
  assert.match(await run(["user", "list"], { url: node.url }), /refused/);
  assert.match(await run(["ready"], { url: node.url }), /refused/);
});
