// Each administrative change writes exactly one line to the audit log.

import assert from "node:assert/strict";
import { after, before, test } from "node:test";
import { Server, until } from "../harness/server.mjs";

let server;
let operator;
before(async () => {
  server = await Server.start({ set: ["log.level=warn,muster_node::audit=off"] });
  operator = { token: server.adminToken, id: "operator", role: "operator" };
});
after(() => server.end());

test("a starting node names the people who have staff tokens", async (t) => {
  const node = await Server.start({ set: ["log.level=warn"] });
  t.after(() => node.end());
  const body = { name: "Grace", role: "viewer" };
  await node.ok("POST", "/api/v1/admin/staff-tokens", { token: node.adminToken, body });
  await node.kill();
  await node.startAgain();
  await until("the line", () => /these people have staff tokens.*Grace/.test(node.logs));
});

function linesOf({ headers }) {
  const lines = server.logs.split("\n").slice(0, -1);
  const id = headers.get("x-request-id");
  return lines
    .filter((line) => line.includes("administrative change") && line.includes(id))
    .map((line) => JSON.parse(line));
}

function request({ token }, route, body) {
  const [method, path] = route.split(" ");
  return server.request(method, path.startsWith("/") ? path : `/api/v1/${path}`, { token, body });
}

/** Makes a change, checks its line, and returns the response's data with that line. */
async function change(who, action, route, body) {
  const response = await request(who, route, body);
  assert.ok(response.status < 300, `${route}: ${response.text}`);
  const line = await until(`the line for ${route}`, () => linesOf(response)[0]);
  assert.deepEqual(
    linesOf(response).map((line) => [line.action, line.by, line.role, line.address]),
    [[action, who.id, who.role, "127.0.0.1"]],
  );
  return { ...response.data, line };
}

async function accounts() {
  const user = { ...(await server.user()), role: "user" };
  const agent = await server.agent({ owner: user });
  return { user, agent: { ...agent, token: agent.key, role: "agent" } };
}

test("changes to users and tokens name what was changed, and no secret", async () => {
  const user = await change(operator, "create user", "POST admin/users", { name: "Acme" });
  const path = `admin/users/${user.id}`;
  const { credential, token, line } = await change(operator, "create token", `POST ${path}/tokens`, {});
  assert.deepEqual([user.line.created, line.id, line.created], [user.id, user.id, credential.id]);
  assert.equal(
    (await change(operator, "revoke token", `DELETE ${path}/tokens/${credential.id}`)).line.id,
    credential.id,
  );
  const suspension = await change(operator, "set user status", `PUT ${path}/status`, { status: "suspended" });
  assert.deepEqual(JSON.parse(suspension.line.details), { status: "suspended" });
  await change(operator, "delete user", `DELETE ${path}`);
  for (const secret of [token, operator.token]) assert.ok(!server.logs.includes(secret));
});

test("every kind of change is logged with who made it, and without personal names", async () => {
  const { user, agent } = await accounts();
  const task = (await request(agent, "POST tasks", { capability: "a" })).data;
  await request(agent, "POST conversations/private-topic/turns", { capability: "b", message: "Hi" });
  const app = await change(user, "create app", "POST apps", { name: "Shop" });
  assert.equal(app.line.credential, user.credential.id);
  const key = await change(user, "create app key", `POST apps/${app.id}/keys`, { type: "secret" });
  const money = { agent_id: agent.id, amount: "5" };
  for (const row of [
    [user, "update app", `PATCH apps/${app.id}`, { name: "Store" }],
    [operator, "revoke app key", `DELETE apps/${app.id}/keys/${key.id}`],
    [user, "remove app", `DELETE apps/${app.id}`],
    [user, "set rule", "PUT rules/incident", { running: 0 }],
    [user, "delete rule", "DELETE rules/incident"],
    [agent, "set schedule", "PUT schedules/nightly", { task: { capability: "c" }, cron: "0 3 * * *" }],
    [agent, "delete schedule", "DELETE schedules/nightly"],
    [operator, "credit account", "POST admin/ledger/credit", money],
    [operator, "debit account", "POST admin/ledger/debit", money],
    [operator, "cancel task", `POST admin/tasks/${task.id}/cancel`, {}],
    [user, "cancel tasks", "POST tasks/bulk", { action: "cancel", capability: "b" }],
    [operator, "delete task", `DELETE tasks/${task.id}`],
    [agent, "delete conversation", "DELETE conversations/private-topic"],
    [agent, "delete an end user", "DELETE external-clients/private-person"],
    [operator, "create agent key", `POST agents/${agent.id}/credentials`, {}],
    [agent, "delete agent", `DELETE agents/${agent.id}`],
  ])
    await change(...row);
  assert.doesNotMatch(server.logs, /private-/);
});

test("an erased conversation or end user is identified by its oldest task", async () => {
  const { agent } = await accounts();
  const query = "?external_client=private-person";
  const send = () =>
    request(agent, `POST conversations/private-topic/turns${query}`, { capability: "b", message: "Hi" });
  const first = await send();
  await send();

  for (const [action, route] of [
    ["delete conversation", `DELETE conversations/private-topic${query}`],
    ["delete an end user", "DELETE external-clients/private-person"],
  ]) {
    const { line } = await change(agent, action, route);
    assert.deepEqual(JSON.parse(line.details), { oldest_task: first.data.id });
  }
});

test("an erased end user without tasks is identified by a schedule or a file", async () => {
  const { agent } = await accounts();
  const query = "?external_client=private-person";
  const erase = async () => {
    const { line } = await change(agent, "delete an end user", "DELETE external-clients/private-person");
    return JSON.parse(line.details);
  };

  const timing = { every_ms: 3_600_000, task: { capability: "b", input: {} } };
  const schedule = await request(agent, `PUT schedules/reminder${query}`, timing);
  assert.deepEqual(await erase(), { schedule: schedule.data.id });

  const file = await request(agent, `POST files${query}`, { text: "Hi" });
  assert.equal((await request(agent, `GET files/${file.data.id}/metadata`)).data.external_client, "private-person");
  assert.deepEqual(await erase(), { oldest_file: file.data.id });
});

test("reads, ordinary work and rejected changes are not logged", async () => {
  const { user, agent } = await accounts();
  const responses = [
    await request(operator, "GET admin/users"),
    await request(agent, "POST tasks", { capability: "a" }),
    await request(user, "POST admin/users", { name: "Denied" }),
  ];
  await change(agent, "rotate key", "POST auth/rotate-key", {});
  assert.deepEqual(responses.flatMap(linesOf), []);
});
