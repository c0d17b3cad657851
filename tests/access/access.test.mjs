// The access matrix: every endpoint, topic, push and tool is asked with every kind of credential, and compared with access.md.

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { after, before, describe, test } from "node:test";
import { isDeepStrictEqual } from "node:util";
import WebSocket from "ws";
import { Cast, PUSHES, REQUESTS, TOOLS, TOPICS } from "./lib/access.mjs";
import { OTHER_WAYS, tool } from "./lib/other-ways.mjs";
import { PRIVATE, Trade } from "./lib/purchases.mjs";
import { SECRET } from "./lib/staff.mjs";
import { UNKNOWN_ID } from "../harness/ids.mjs";
import { Poller } from "../harness/longpoll.mjs";
import { headersOf, initialize, LEGACY, modern, said, send } from "../harness/mcp.mjs";
import { Server, until } from "../harness/server.mjs";
import { sized } from "../harness/size.mjs";
import { Connections, ROOMY } from "../harness/streams.mjs";

const SCOPES = ["connect", "read", "write"];
const OPERATORS = ["operator", "staff", "viewer"];
const KINDS = [
  ...OPERATORS,
  "owner",
  "party",
  "other",
  "stranger",
  "revoked",
  "expired",
  "suspended",
  ...SCOPES,
  "none",
];
/** Where nobody gets in without `connect`, the other scopes show only together with it. */
const WITH_CONNECT = ["connect read", "connect write"];
const BUYER_AND_SELLER = ["child", "cleanup", "purchase"].flatMap((task) => [`buyer, ${task}`, `seller, ${task}`]);
const COLUMNS = {
  Endpoints: [...KINDS, "end user", "other end user"],
  Topics: [...KINDS, "end user"],
  Pushes: ["owner", "party", "other", "connect", ...WITH_CONNECT],
  Tools: [...KINDS, ...WITH_CONNECT, "end user"],
  "Between owners": BUYER_AND_SELLER,
  "Between owners, in other ways": BUYER_AND_SELLER,
};
/** Where these are refused, it is for their credential and changes nothing, so they can ask about the same thing. */
const SHARING = ["viewer", "revoked", "expired", ...SCOPES, "none", "end user", "other end user"];
/** How many rows are asked about at once. */
const AT_ONCE = 8;

/** Of the endpoints and tools, the short run asks only each eighth for the refusals that all have in common. */
const COMMON_REFUSALS_EVERY = sized(8, 1);

const isLetIn = (cell) => ["yes", "named"].includes(cell);

/** The table under a heading: what is asked, whose that is, and what each kind of credential is answered. */
function table(heading) {
  const text = readFileSync(new URL("access.md", import.meta.url), "utf8");
  const part = text.split(/^## /m).find((one) => one.startsWith(`${heading}\n`));
  const [head, , ...rows] = part
    .split("\n")
    .filter((line) => line.startsWith("|"))
    .map((line) =>
      line
        .split("|")
        .slice(1, -1)
        .map((cell) => cell.trim()),
    );
  assert.deepEqual(head.slice(2), COLUMNS[heading]);
  return rows.map(([name, whose, ...cells]) => ({
    name: name.replaceAll("`", ""),
    whose,
    expected: Object.fromEntries(COLUMNS[heading].map((kind, n) => [kind, cells[n]])),
  }));
}

/** Whether a cell is a refusal by authentication alone: of a credential that has ended, or of every end user. */
function isCommonRefusal({ name, expected }, kind) {
  // These routes check a credential in ways of their own.
  if (isLetIn(expected[kind]) || / \/auth\/|\/chunks?$/.test(name)) return false;
  if (kind === "other end user") return expected[kind] === "403" && expected["end user"] === "403";
  return ["revoked", "expired", "suspended"].includes(kind);
}

/** The rows with the cells that this run asks about. */
const sampled = (rows) =>
  rows.map((row, at) => {
    const isAsked = ([kind]) => at % COMMON_REFUSALS_EVERY === 0 || !isCommonRefusal(row, kind);
    return { ...row, expected: Object.fromEntries(Object.entries(row.expected).filter(isAsked)) };
  });

/** What has no row, and rows of what there is not. */
function assertWhole(rows, names) {
  const missing = names.filter((name) => !rows.some((row) => row.name === name));
  const left = rows.map((row) => row.name).filter((name, at, all) => !names.includes(name) || all.indexOf(name) !== at);
  assert.deepEqual({ missing, left }, { missing: [], left: [] }, "access.md needs a row for each, and no other");
}

/** Who asks with a kind of credential about what is `whose`: what is shown, and the agent that it is, or speaks as. */
function asking(cast, whose, kind) {
  const { client, provider, user, another, stranger, operator } = cast;
  const [party, other] = { provider: [provider, client], owner: [user, client] }[whose] ?? [client, provider];
  const agent = party === user ? client : party;
  const kinds = {
    operator: [operator, agent],
    staff: [cast.staff, agent],
    viewer: [cast.viewer, agent],
    owner: [user, client],
    party: [party, agent],
    other: [other, other],
    stranger: [party === user ? another : stranger, stranger],
    suspended: [party, agent],
    none: [{}, agent],
    "end user": [cast.ada, agent],
    "other end user": [cast.bob, agent],
  };
  const [shown, as] = kinds[kind] ?? [party.keys[kind], agent];
  return { shown, as, party };
}

/** The credential to show where the request ends it. */
async function spending(cast, what, kind, { shown, party }) {
  if ([...OPERATORS, "none", "end user", "other end user"].includes(kind)) return shown;
  if (what === "session") {
    if (["revoked", "expired", "suspended"].includes(kind)) return party.sessions[kind];
    // These have no session to end.
    return ["owner", "connect", "read"].includes(kind) ? shown : cast.session(shown);
  }
  if (["revoked", "expired", "suspended"].includes(kind)) return shown;
  return cast.key(
    { owner: cast.user, stranger: cast.stranger, other: cast.provider }[kind] ?? party,
    SCOPES.includes(kind) ? { scopes: [kind] } : {},
  );
}

describe("who is let in", () => {
  let server;
  let cast;
  /** Whose agents are suspended, once there is everything that they are asked about. */
  let suspended;
  const prepared = new Map();
  const connections = new Connections();
  const rows = {
    endpoints: sampled(table("Endpoints")),
    topics: table("Topics"),
    pushes: table("Pushes"),
    tools: sampled(table("Tools")),
  };
  const makers = { ...REQUESTS, ...PUSHES, ...TOOLS };
  const maker = (name) => makers[name] ?? TOPICS[name.split(" at ")[0]];
  const make = (name, there) => maker(name)(there);

  before(async () => {
    server = await Server.start({
      set: [
        ...ROOMY,
        "drills.enabled=true",
        "ledger.platform_fee_bps=100",
        "limits.webhooks_per_owner_max=10000",
        "limits.apps_per_user_max=10000",
        'webhooks.allow_private=["127.0.0.0/8"]',
      ],
    });
    [cast, suspended] = await Cast.several(2, server, connections);
    const asked = Object.values(rows)
      .flat()
      .filter(({ name, expected }) => expected.suspended && maker(name));
    await each(asked, async ({ name }) => prepared.set(name, await make(name, suspended)));
    for (const { id } of [suspended.client, suspended.provider])
      await suspended.ok(`PUT /admin/agents/${id}/status`, suspended.operator, { status: "suspended" });
  });
  after(async () => {
    await connections.close();
    await server?.end();
  });

  /** Does something for all, some at a time. */
  async function each(all, work) {
    const left = [...all];
    const next = async () => {
      while (left.length > 0) await work(left.shift());
    };
    await Promise.all(Array.from({ length: AT_ONCE }, next));
  }

  /** Asks about every row as everybody, and compares. */
  async function compare(all, ask) {
    assert.deepEqual(
      all.map(({ name }) => name).filter((name) => !maker(name)),
      [],
      "lib/access.mjs needs a request for each",
    );
    const wrong = [];
    await each(all, async (row) => {
      let shared;
      // Reading one thing changes nothing. A list needs something new, which is still on its first page.
      const readsOne = /^GET .*\{/.test(row.name);
      const subjectFor = (kind, expected) => {
        if (kind === "suspended") return prepared.get(row.name);
        const isUnchanged = readsOne || (SHARING.includes(kind) && !isLetIn(expected));
        return isUnchanged ? (shared ??= make(row.name, cast)) : make(row.name, cast);
      };
      for (const [kind, expected] of Object.entries(row.expected)) {
        const there = kind === "suspended" ? suspended : cast;
        const subject = await subjectFor(kind, expected);
        const complain = (what) => wrong.push(`${row.name}, ${kind}: ${what}`);
        const answer = await ask({ row, kind, subject, there, complain, ...asking(there, row.whose, kind) });
        if (answer !== expected) complain(`${answer}, not ${expected}`);
      }
    });
    if (wrong.length > 0) assert.fail(`not as access.md has it:\n${wrong.sort().join("\n")}`);
  }

  /** Whoever has several agents may have to say as which of them they speak. */
  const mayName = (kind) => [...OPERATORS, "owner"].includes(kind);
  const withUnknown = (ids) => Object.fromEntries(Object.keys(ids).map((part) => [part, UNKNOWN_ID]));

  test("the table lets a viewer into nothing but reading endpoints", () => {
    const open = Object.values(rows)
      .flat()
      .filter(({ name, expected }) => isLetIn(expected.viewer) && !name.startsWith("GET "));
    assert.deepEqual(open, []);
  });

  test("every endpoint lets in whom the table says", async () => {
    const { paths } = await (await fetch(`${server.url}/api/v1/openapi.json`)).json();
    const names = Object.entries(paths).flatMap(([path, item]) =>
      Object.keys(item).map((method) => `${method.toUpperCase()} ${path.replace("/api/v1", "")}`),
    );
    assertWhole(rows.endpoints, [...names, "GET /tasks/{id}/stream as events"]);

    const request = ({ name }, { in: at = {}, query, body, headers }, { shown, as }, agent) => {
      const [method, path] = name.split(" ");
      const target = path.replaceAll(/\{(\w+)\}/g, (_, part) => encodeURIComponent(at[part]));
      const root = paths[path] ? "" : "/api/v1";
      const options = {
        key: shown.key,
        token: shown.key ? undefined : shown.token,
        agent,
        headers,
        body: typeof body === "function" ? body(as) : body,
      };
      return server.request(method, `${root}${target}${query ? `?${new URLSearchParams(query)}` : ""}`, options);
    };
    /** Of several things at once each may be refused by itself. */
    const isRefused = (item) => item?.assigned === false || Boolean(item?.error?.reason);
    const isIn = ({ status, data }) =>
      status === 409 || (status < 300 && !(Array.isArray(data) && data.some(isRefused)));

    /** Every change by a staff member is in the audit log, under the person's name. */
    async function assertAudited({ name }, { status, headers, data }) {
      const hasChangedNothing = name.startsWith("GET ") || status >= 300 || data?.done === 0;
      if (hasChangedNothing) return;
      const isEntry = (line) => line.includes(headers.get("x-request-id")) && line.includes('"by":"ada@example.com"');
      await until(`${name} is in the audit log`, () => server.logs.split("\n").some(isEntry));
    }

    await compare(rows.endpoints, async ({ row, kind, subject, there, complain, ...who }) => {
      if (subject.spends) who.shown = await spending(there, subject.spends, kind, who);
      const answer = await request(row, subject, who);
      if (kind === "viewer" && SECRET.test(answer.text)) complain(`reads ${SECRET.exec(answer.text)}`);
      const isPublic = row.expected.none === "yes";
      if (kind === "stranger" && !isPublic) {
        const another = { shown: there.another, as: who.as };
        if (isIn(await request(row, subject, another, there.client.id))) complain("another user speaks as the client");
        if (!isIn(answer) && isIn(await request(row, subject, another))) complain("another user is let in");
      }
      if (kind === "staff") await assertAudited(row, answer);
      if (isIn(answer)) {
        if (
          subject.lists &&
          ["party", "stranger"].includes(kind) &&
          answer.text.includes(subject.lists) !== (kind === "party")
        )
          complain(`lists ${answer.text}`);
        return "yes";
      }
      if (mayName(kind)) {
        const named = await request(row, subject, who, who.as.id);
        if (kind === "staff") await assertAudited(row, named);
        if (isIn(named)) return "named";
      }
      // A user still knows what is theirs when their agents are suspended.
      const knowsOfIt = ["owner", "other"].includes(kind) || (kind === "suspended" && row.whose === "owner");
      if (subject.in && !knowsOfIt) {
        const nothing = await request(row, { ...subject, in: withUnknown(subject.in) }, who);
        if (!isDeepStrictEqual(answer.error, nothing.error))
          complain(`${answer.error.message}, but of what there is not: ${nothing.error?.message}`);
      }
      if (kind === "stranger" && row.expected.party === "yes" && !subject.spends) {
        const theirs = await request(row, subject, asking(there, row.whose, "party"));
        if (!isIn(theirs)) complain(`then its party is refused: ${theirs.text}`);
      }
      return String(answer.status);
    });
  });

  test("a buyer and a seller may do what the table says, and the buyer learns nothing of the seller's work", async () => {
    const { paths } = await (await fetch(`${server.url}/api/v1/openapi.json`)).json();
    const ofOneTask = Object.entries(paths).filter(([path]) => path.includes("/tasks/{id}"));
    const names = ofOneTask.flatMap(([path, item]) =>
      Object.keys(item).map((method) => `${method.toUpperCase()} ${path.replace("/api/v1", "")}`),
    );
    const all = table("Between owners");
    assertWhole(all, names);

    const trade = await Trade.between(cast);
    const wrong = [];
    await each(all, async ({ name, expected }) => {
      const [method, path] = name.split(" ");
      const { in: at, query, body } = await make(name, cast);
      const tasks = await trade.tasks();
      const ask = ({ key, token }, id) => {
        const target = path.replaceAll(/\{(\w+)\}/g, (_, part) => (part === "id" ? id : at[part]));
        return server.request(method, `/api/v1${target}?${new URLSearchParams(query)}`, { key, token, body });
      };

      for (const [column, cell] of Object.entries(expected)) {
        const [side, subject] = column.split(", ");
        const agent = trade[side];
        const answer = await ask(path.startsWith("/admin") ? agent.owner : agent, tasks[subject]);
        // The same request serves for every task, so whoever is let in may still be told that it does not fit.
        const outcome = answer.status < 300 || [409, 422].includes(answer.status) ? "yes" : String(answer.status);
        if (outcome !== cell) wrong.push(`${name}, ${column}: ${outcome}, not ${cell}`);
        if (side === "seller") continue;

        const owners = await ask(agent.owner, tasks[subject]);
        if (subject !== "purchase" && owners.status < 300) wrong.push(`${name}, ${column}: its owner is let in`);
        const seen = answer.text + owners.text;
        if (seen.includes(PRIVATE) || (subject === "purchase" && seen.includes(tasks.child)))
          wrong.push(`${name}, ${column}: sees ${seen}`);
      }
    });
    if (wrong.length > 0) assert.fail(`not as access.md has it:\n${wrong.sort().join("\n")}`);
  });

  test("a buyer and a seller reach the same tasks through lists, files, topics, tools and other protocols", async () => {
    const { tools } = (await modern(server, cast.client, "tools/list")).message.result;
    const toolsOfOneTask = tools.filter(({ inputSchema }) => inputSchema.required?.includes("task_id"));
    const topicsOfOneTask = rows.topics.filter(({ name }) => name.includes("{task_id}"));
    const all = table("Between owners, in other ways");
    assertWhole(all, [...Object.keys(OTHER_WAYS), ...[...toolsOfOneTask, ...topicsOfOneTask].map(({ name }) => name)]);

    const wrong = [];
    await each(all, async ({ name, expected }) => {
      const reach = OTHER_WAYS[name] ?? tool(name, await make(name, cast));
      const trade = await Trade.between(cast);
      const tasks = await trade.tasks();
      for (const [column, cell] of Object.entries(expected)) {
        const [side, subject] = column.split(", ");
        const asking = { server, who: trade[side], seller: trade.seller, subject, id: tasks[subject] };
        const { isReached, text } = await reach(asking);
        if (isReached !== (cell === "yes")) wrong.push(`${name}, ${column}: not ${cell}, but ${text.slice(0, 200)}`);
        if (side === "buyer" && text.includes(PRIVATE)) wrong.push(`${name}, ${column}: sees ${text}`);
      }
    });
    if (wrong.length > 0) assert.fail(`not as access.md has it:\n${wrong.sort().join("\n")}`);
  });

  /** Joins, and perhaps pushes, as somebody: `yes`, `named` or the reason. */
  async function joining({ kind, subject, shown, as, complain }, address, ask) {
    const secret = shown.key ?? shown.token;
    const params = secret ? { api_key: secret } : {};
    const answer = await ask(params, address.replace(/\{\w+\}/, subject.id));
    if (answer === "yes") return answer;
    if (mayName(kind) && (await ask({ ...params, agent_id: as.id }, address.replace(/\{\w+\}/, subject.id))) === "yes")
      return "named";
    const nothing = await ask(params, address.replace(/\{\w+\}/, UNKNOWN_ID));
    if (kind === "stranger" && nothing !== answer) complain(`${answer}, but of what there is not ${nothing}`);
    return answer;
  }

  /** The topics on Phoenix sockets. At `/v1` none of these credentials is one. */
  const topicsOf = ({ channels }) => Object.values(channels).filter((channel) => channel["x-sockets"]);

  test("every topic lets in whom the table says, on each of its sockets", async () => {
    const topics = topicsOf(await (await fetch(`${server.url}/api/v1/asyncapi.json`)).json());
    const mounts = (channel) =>
      new Set(
        [...channel["x-sockets"], ...channel["x-longpolls"]].map((path) => path.replace(/\/(websocket|longpoll)$/, "")),
      );
    assertWhole(
      rows.topics,
      topics.flatMap((channel) => [...mounts(channel)].map((mount) => `${channel.address} at ${mount}`)),
    );

    await compare(rows.topics, (asked) => {
      const [address, mount] = asked.row.name.split(" at ");
      return joining(asked, address, async (params, topic) => {
        const answers = [await bySocket(server, mount, params, topic), await byPolling(server, mount, params, topic)];
        if (answers[0] !== answers[1]) asked.complain(`${answers[0]} by WebSocket, ${answers[1]} by long-polling`);
        return answers[0];
      });
    });
  });

  test("every push is taken from whom the table says", async () => {
    const topics = topicsOf(await (await fetch(`${server.url}/api/v1/asyncapi.json`)).json());
    const events = ({ address, messages }) =>
      Object.keys(messages)
        .filter((name) => name.startsWith("receive."))
        .map((name) => `${name.replace("receive.", "")} on ${address}`);
    assertWhole(rows.pushes, topics.flatMap(events));

    await compare(rows.pushes, (asked) => {
      const [event, address] = asked.row.name.split(" on ");
      const { payload } = asked.subject;
      const [path] = topics.find((channel) => channel.address === address)["x-sockets"];
      const push = [event, typeof payload === "function" ? payload(asked.as) : payload];
      return joining(asked, address, (params, topic) =>
        bySocket(server, path.replace("/websocket", ""), params, topic, push),
      );
    });
  });

  test("every tool of MCP lets in whom the table says, with a session and without", async () => {
    const { result } = (await modern(server, cast.client, "tools/list")).message;
    assertWhole(
      rows.tools,
      result.tools.map((tool) => tool.name),
    );

    const reason = ({ message }) => {
      // An end user does not get as far as MCP.
      if (message.errors) return message.errors[0].details.reason;
      if (message.error) return message.error.data.reason;
      const answer = said(message);
      return answer.failed ? answer.reason : "yes";
    };
    const inSession = async (who, params, more) => {
      const opened = await send(server, { headers: headersOf(who, more), body: initialize() });
      const id = opened.headers["mcp-session-id"];
      if (!id) return opened;
      const headers = headersOf(who, { ...more, "mcp-session-id": id, "mcp-protocol-version": LEGACY });
      return send(server, { headers, body: { jsonrpc: "2.0", id: 2, method: "tools/call", params } });
    };
    await compare(rows.tools, async ({ row: { name }, kind, subject, there, complain, shown, as }) => {
      const call = async (args, headers = {}) => {
        const params = { name, arguments: args };
        const alone = reason(await modern(server, shown, "tools/call", params, { headers }));
        // What is done already cannot be done again, and says so to whoever was let in.
        const again = alone === "yes" ? { name, arguments: await make(name, there) } : params;
        const answer = reason(await inSession(shown, again, headers));
        if (answer !== alone) complain(`${alone} without a session, ${answer} in one`);
        return alone;
      };
      const answer = await call(subject);
      if (answer === "yes") return answer;
      if (mayName(kind) && (await call(subject, { "x-agent-id": as.id })) === "yes") return "named";
      const nothing = await call(
        Object.fromEntries(
          Object.entries(subject).map(([field, value]) => [field, field.endsWith("_id") ? UNKNOWN_ID : value]),
        ),
      );
      if (!["owner", "other"].includes(kind) && nothing !== answer)
        complain(`${answer}, but of what there is not ${nothing}`);
      return answer;
    });
  });
});

/** What a join or a push is answered: `yes`, or the reason, be it the socket's, the topic's or the event's. */
const answered = ({ status, response }) => (status === "ok" ? "yes" : response.reason);

function bySocket(server, mount, params, topic, push) {
  return new Promise((resolve, reject) => {
    const socket = new WebSocket(`${server.ws}${mount}/websocket?${new URLSearchParams({ ...params, vsn: "2.0.0" })}`);
    socket.on("error", reject);
    socket.on("unexpected-response", async (_, response) => {
      let text = "";
      for await (const part of response.setEncoding("utf8")) text += part;
      resolve(JSON.parse(text).reason);
    });
    socket.on("open", () => socket.send(JSON.stringify(["1", "1", topic, "phx_join", {}])));
    socket.on("message", (data) => {
      const [, ref, , event, payload] = JSON.parse(data);
      if (event !== "phx_reply") return;
      if (push && ref === "1" && payload.status === "ok") {
        socket.send(JSON.stringify(["1", "2", topic, ...push]));
        return;
      }
      socket.close();
      resolve(answered(payload));
    });
  });
}

async function byPolling(server, mount, params, topic) {
  const poller = new Poller(server, `${mount}/longpoll`, params);
  const { body } = await poller.get();
  return body.status === 410 ? answered(await poller.join(topic, {})) : body.reason;
}
