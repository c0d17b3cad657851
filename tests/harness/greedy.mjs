// One tenant or one stranger who does the most that the limits allow on one surface. A process of its own, so that it
// does not delay the clients that are measured; it ends with its input.
//
//   node greedy.mjs LOAD     with the node in NODE, as JSON

import http from "node:http";
import net from "node:net";
import { fileURLToPath } from "node:url";
import { inBatches, range } from "./hosted-load.mjs";
import { Hosting } from "./hosting.mjs";
import { MODERN } from "./mcp.mjs";
import { Line } from "./queues.mjs";
import { App } from "./realtime.mjs";
import { Server, sleep } from "./server.mjs";

/** Limits per address apply to it, when the node has the setting `FROM_AFAR`. */
const ADDRESS = "127.0.0.2";
export const FROM_AFAR = 'limits.ip_limit_exempt=["127.0.0.1/32"]';
const LARGE = "x".repeat(8_000_000);

const pool = new http.Agent({ keepAlive: true, localAddress: ADDRESS });

/** Gives the status, or 0. The body is bytes already, so that making it does not limit the load. */
const send = ({ port }, method, path, headers, body) =>
  new Promise((resolve) => {
    const options = { port, method, path, agent: pool, headers: { "content-type": "application/json", ...headers } };
    const request = http.request(options, (response) =>
      response.resume().on("close", () => resolve(response.statusCode)),
    );
    request.on("error", () => resolve(0)).end(body);
  });

const json = (value) => Buffer.from(JSON.stringify(value));
const keyOf = ({ key }) => ({ "x-api-key": key });

function repeat(atOnce, once) {
  for (const n of range(atOnce)) {
    (async () => {
      for (let turn = 0; ; turn += 1) if ((await once(n, turn)) === 0) await sleep(50);
    })();
  }
}

/** Connections that send this and then neither write nor read. */
const hold = ({ port }, count, text) =>
  inBatches(
    count,
    (n) =>
      new Promise((resolve) => {
        const socket = net.connect({ port, host: "127.0.0.1", localAddress: ADDRESS }, () =>
          socket.write(text(n), resolve),
        );
        socket.on("error", resolve).pause();
      }),
  );

const head = (line, key, more = "") =>
  `${line} HTTP/1.1\r\nHost: localhost\r\n${key ? `X-API-Key: ${key}\r\n` : ""}${more}\r\n`;
const unfinished = (path, key) =>
  `${head(`POST ${path}`, key, "Content-Type: application/json\r\nContent-Length: 900000\r\n")}{`;

function toolCall(name, args) {
  const meta = { "io.modelcontextprotocol/protocolVersion": MODERN, "io.modelcontextprotocol/clientCapabilities": {} };
  return {
    headers: {
      "mcp-protocol-version": MODERN,
      "mcp-method": "tools/call",
      "mcp-name": name,
      accept: "application/json, text/event-stream",
    },
    body: json({ jsonrpc: "2.0", id: 1, method: "tools/call", params: { name, arguments: args, _meta: meta } }),
  };
}

async function tenant(node) {
  const owner = await node.user();
  return { owner, client: await node.agent({ owner }), provider: await node.agent({ owner }) };
}

export const LOADS = {
  async "a stranger's unfinished bodies"(node) {
    const paths = [
      "/api/v1/agents/register",
      "/agents/none/x",
      "/mcp",
      "/v1/tokens",
      "/socket/longpoll",
      "/console/sign-in",
    ];
    await hold(node, 900, (n) => unfinished(paths[n % paths.length]));
  },
  async "a stranger's wrong keys"(node) {
    repeat(200, (n, turn) =>
      send(node, "GET", "/api/v1/tasks", { "x-api-key": `ap_${`${n}x${turn}`.padEnd(43, "a")}` }),
    );
  },
  async "ownerless agents' tasks"(node) {
    const agents = await inBatches(50, () => node.agent());
    const body = json({ capability: "greedy", audience: "anybody", input: "x".repeat(10_000) });
    repeat(400, (n) => send(node, "POST", "/api/v1/tasks", keyOf(agents[n % agents.length]), body));
  },
  async "unfinished bodies"(node) {
    const { client } = await tenant(node);
    await hold(node, 900, () => unfinished("/api/v1/tasks", client.key));
  },
  async "small tasks"(node) {
    const [{ client }, body] = [await tenant(node), json({ capability: "greedy" })];
    repeat(400, () => send(node, "POST", "/api/v1/tasks", keyOf(client), body));
  },
  async "large tasks"(node) {
    const [{ client }, body] = [await tenant(node), json({ capability: "greedy", input: LARGE })];
    repeat(30, () => send(node, "POST", "/api/v1/tasks", keyOf(client), body));
  },
  async "large answers"(node) {
    const { client, provider } = await tenant(node);
    const task = await node.task(client, provider, LARGE);
    await hold(node, 100, () => head(`GET /api/v1/tasks/${task.id}`, client.key));
    repeat(30, () => send(node, "GET", "/api/v1/tasks", keyOf(client)));
  },
  async "large answers by MCP"(node) {
    const { client, provider } = await tenant(node);
    const task = await node.task(client, provider, LARGE);
    const { headers, body } = toolCall("get_task", { task_id: task.id });
    const lines = Object.entries({ ...headers, "content-type": "application/json", "content-length": body.length }).map(
      (line) => `${line.join(": ")}\r\n`,
    );
    await hold(node, 100, () => head("POST /mcp", provider.key, lines.join("")) + body);
  },
  async "waiting claims and event streams"(node) {
    const { client, provider } = await tenant(node);
    const [task, claim] = [await node.task(client, provider), '{"wait_ms":25000}'];
    await hold(
      node,
      450,
      () => head("POST /api/v1/tasks/claim", client.key, `Content-Length: ${claim.length}\r\n`) + claim,
    );
    await hold(node, 450, () =>
      head(`GET /api/v1/tasks/${task.id}/stream`, client.key, "Accept: text/event-stream\r\n"),
    );
  },
  async "chunks on sockets"(node) {
    const { client, provider } = await tenant(node);
    const tasks = await inBatches(100, () => node.task(client, provider));
    const lines = await inBatches(4, () => Line.open(node, provider, { keeps: false }));
    const content = "x".repeat(4_000);
    repeat(800, async (n) =>
      (await lines[n % 4].say("stream_chunk", { task: tasks[n % 100] }, { content })).reason ? 0 : 1,
    );
  },
  async messages(node) {
    const { client, provider } = await tenant(node);
    const body = json({ to_agent_id: provider.id, type: "note", payload: { text: "x".repeat(10_000) } });
    repeat(400, () => send(node, "POST", "/api/v1/messages", keyOf(client), body));
  },
  async "MCP calls"(node) {
    const { client, provider } = await tenant(node);
    await inBatches(100, () => node.task(client, provider));
    const { headers, body } = toolCall("list_my_tasks", {});
    repeat(400, () => send(node, "POST", "/mcp", { ...keyOf(provider), ...headers }, body));
  },
  async "channel history"(node) {
    const app = await App.make(node);
    await app.namespace("kept/", { history_messages: 1_000 });
    const peers = await inBatches(20, (n) => app.peer(`peer-${n}`));
    const data = "x".repeat(60_000);
    repeat(200, async (n) =>
      (await peers[n % 20].ask({ type: "publish", channel: `kept/${n}`, data })).type === "ack" ? sleep(100) : 0,
    );
  },
  async "questions to people"(node) {
    const [app, body] = [
      await App.make(node),
      json({ to: "boss", question: "x".repeat(30_000), deadline_ms: 600_000 }),
    ];
    repeat(200, () => send(node, "POST", "/v1/interventions", { authorization: `Bearer ${app.key.bearer}` }, body));
  },
  async "hosted agents"(node) {
    const { client } = await tenant(node);
    const hosting = await Hosting.start(node, client, { file: "access.mjs" });
    process.on("exit", () => hosting.signal("SIGKILL"));
    repeat(400, (n, turn) => send(node, "GET", `/agents/members/${n}-${turn}`, keyOf(client)));
  },
};

if (process.argv[1] === fileURLToPath(import.meta.url)) {
  process.stdin.on("end", () => process.exit()).resume();
  await LOADS[process.argv[2]](Object.assign(new Server(), JSON.parse(process.env.NODE)));
  console.log("begun");
}
