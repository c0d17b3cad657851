// Accounts, tasks, money, messages and teams: what the first release could store.

import { randomUUID } from "node:crypto";
import { accept, offer } from "../../harness/negotiations.mjs";
import { openChannel, signingAgent } from "../../harness/money.mjs";
import { connect, join, push } from "../../harness/phoenix.mjs";

/** Fills a node; gives who can ask (`{ name: { id, key } }`), and what each is to ask: [[name, path]]. */
export async function fillFirst(server) {
  const user = await server.user("Owner");
  const ada = await signingAgent(server, { owner: user, name: "Ada", capabilities: ["code", "text"], credit: "500" });
  const ben = await signingAgent(server, { name: "Ben", credit: "100" });
  const cleo = await server.agent({ name: "Cleo", capabilities: ["translate"] });
  const as = (agent) => ({ key: agent.key });
  const post = (who, path, body) => server.ok("POST", `/api/v1${path}`, { ...as(who), body });
  const asked = [];
  const ask = (who, ...paths) => asked.push(...paths.map((path) => [who, path]));

  const tasks = await tasksOfEveryState(server, post, ada, ben);
  for (const { id } of tasks)
    ask(
      "ada",
      `/tasks/${id}`,
      `/tasks/${id}/timeline`,
      `/tasks/${id}/payments`,
      `/tasks/${id}/stream?after=0`,
      `/tasks/${id}/messages`,
    );
  ask("ben", "/tasks?limit=100");

  const session = randomUUID();
  await post(ada, "/negotiations", { to_agent_id: ben.id, session_id: session, ...offer(session, ada, 1, "80") });
  await post(ben, `/negotiations/${session}/counter`, offer(session, ben, 1, "100"));
  await post(ada, `/negotiations/${session}/accept`, accept(session, ada, "90", ["80", "100"]));
  const { agreement_id: agreement } = await server.ok("GET", `/api/v1/negotiations/${session}`, as(ada));
  ask("ada", `/negotiations/${session}`, `/agreements/${agreement}`, "/server-key");

  const sockets = [];
  const connections = {
    socket: async (node, mount, key) => {
      sockets.push(await connect("1.8.17", node, mount, { api_key: key }));
      return sockets.at(-1);
    },
  };
  const pair = await openChannel(server);
  const sides = await pair.join(connections);
  await pair.pay(sides, pair.a, "2.5");
  ask("payer", `/payment-channels/${pair.id}`, "/ledger/balance", "/ledger/transactions?limit=100");

  const note = { to_agent_id: cleo.id, type: "note", payload: { text: "é😀", count: 3 } };
  const [read, refused] = [
    await post(ada, "/messages", note),
    await post(ada, "/messages", { ...note, dedup_key: "k", delivery_guarantee: "exactly_once" }),
  ];
  await post(ada, "/messages", note);
  await post(cleo, `/messages/${read.id}/acknowledge`, {});
  await post(cleo, `/messages/${refused.id}/reject`, { reason: "no" });
  const handoff = await post(ada, "/messages", {
    to_agent_id: ben.id,
    type: "task_handoff",
    payload: { task: { capability: "code", input: { n: 1 } }, price: "3" },
  });
  await post(ben, `/messages/${handoff.id}/handoff/accept`, {});
  ask(
    "ada",
    `/messages/${read.id}`,
    `/messages/${read.id}/status`,
    `/messages/${refused.id}`,
    `/messages/${handoff.id}/handoff`,
    "/messages?limit=100",
  );
  ask("cleo", "/messages?limit=100");

  const team = await post(ada, "/teams", { name: "Crew", member_agent_ids: [ben.id, cleo.id] });
  const channel = (await connections.socket(server, "/socket", ada.key)).channel(`team:${team.id}`, {});
  await join(channel);
  for (const [event, payload] of [
    ["team_message", { content: "Hello" }],
    ["knowledge_add", { topic: "t", content: { a: 1 } }],
    ["vote_open", { question: "Go?", options: ["yes", "no"] }],
  ]) {
    const { status, response } = await push(channel, event, payload);
    if (status !== "ok") throw new Error(`${event}: ${JSON.stringify(response)}`);
  }
  ask("ben", `/teams/${team.id}`, `/teams/${team.id}/entries?limit=100`, "/teams");

  const hook = await post(ada, "/webhooks", {
    url: "https://hooks.example/muster",
    events: ["task.completed"],
    secret: "a secret of some length",
  });
  await post(ada, `/agents/${ada.id}/credentials`, { label: "second" });
  const stranger = await server.agent({ name: "Stranger" });
  await post(ada, "/blocks", { agent_id: stranger.id });
  const { hiring } = await post(ada, `/agents/${ben.id}/hire`, { capability: "code", queue: true, input: { n: 2 } });
  ask(
    "ada",
    `/webhooks/${hook.id}`,
    "/webhooks",
    `/agents/${ada.id}/credentials`,
    "/blocks",
    "/hirings?limit=100",
    `/hirings/${hiring.id}`,
  );
  ask("ada", `/agents/${ben.id}`, "/agents/discover?limit=100", "/ledger/balance", "/ledger/transactions?limit=100");
  ask("ben", `/analytics/agents/${ben.id}/metrics?period=all`);

  for (const socket of sockets) socket.disconnect();
  const identity = ({ id, key }) => ({ id, key });
  return {
    who: {
      ada: identity(ada),
      ben: identity(ben),
      cleo: identity(cleo),
      payer: identity(pair.a),
      admin: server.adminToken,
    },
    asked,
  };
}

/** A task that waits, one under way, and one of each end. */
async function tasksOfEveryState(server, post, client, provider) {
  const create = (more = {}) =>
    post(client, "/tasks", {
      provider_agent_id: provider.id,
      capability: "code",
      input: { prompt: "é\u0000😀", n: 12345678901234 },
      ...more,
    });
  const put = (who, path, body) => server.ok("PUT", `/api/v1/tasks/${path}`, { key: who.key, body });
  const [waiting, running, done, failed, withdrawn] = [
    await create(),
    await create(),
    await create({ price: "5" }),
    await create(),
    await create(),
  ];
  for (const task of [running, done, failed]) {
    for (let n = 1; n <= 20; n++)
      await post(provider, `/tasks/${task.id}/chunk`, { content: `piece ${n} é😀\n`, idempotency_key: String(n) });
  }
  await put(provider, `${done.id}/complete`, { output: { text: "done" } });
  await put(provider, `${failed.id}/fail`, { error: { type: "odd", details: "…" } });
  await post(client, `/tasks/${withdrawn.id}/cancel`, {});
  await post(client, `/tasks/${running.id}/messages`, { content: "how far?" });
  return [waiting, running, done, failed, withdrawn];
}
