// The console with a large fleet. `scripts/bench console` runs it at full size, and adds what is measured: times and CPU.

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import http from "node:http";
import { json } from "node:stream/consumers";
import { before, test } from "node:test";
import WebSocket from "ws";
import { LISTS, cookieOf, list } from "../harness/admin.mjs";
import { onNode } from "../harness/node.mjs";
import { IS_EXACT } from "../harness/exact-times.mjs";
import { sleep, until } from "../harness/server.mjs";
import { query } from "../harness/stored.mjs";

const [AGENTS, TASKS] = IS_EXACT ? [100_000, 10_000] : [300, 100];
const WATCH_MS = 30_000;
const ENDED = 10 * AGENTS;
const TICK_MS = 10;

onNode(`the console with ${AGENTS} agents, ${TASKS} open tasks and ${ENDED} ended ones`, [], (world) => {
  let server;
  let pages;
  const cookies = {};
  const pool = new http.Agent({ keepAlive: true });

  /** Not with fetch, which would take most of the time. */
  async function postMany(count, requestOf) {
    const made = [];
    const post = async (first) => {
      for (let n = first; n < count; n += 64) {
        const [path, token, body] = requestOf(n);
        const options = { method: "POST", agent: pool, headers: { authorization: `Bearer ${token}` } };
        const answer = await new Promise((resolve, reject) =>
          http.request(`${server.url}/api/v1${path}`, options, resolve).on("error", reject).end(JSON.stringify(body)),
        );
        const { data, errors } = await json(answer);
        assert.deepEqual(errors, []);
        made[n] = data;
      }
    };
    await Promise.all(Array.from({ length: 64 }, (_, first) => post(first)));
    return made;
  }

  /** Ten for each agent, written straight into the store. */
  async function addEndedTasks() {
    await server.stop();
    const at = Date.now();
    await query(
      server,
      `INSERT INTO tasks (id, status, client, client_owner, provider, capability, input, external_client, created_at, updated_at, ended_at, has_chunks)
      WITH RECURSIVE numbers (n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM numbers WHERE n < ${ENDED / AGENTS})
      SELECT CAST(char(1) || printf('%015d', row_number() OVER ()) AS BLOB), 'completed', id, owner, id, 'old', '"${"word ".repeat(40)}"', did, ${at}, ${at}, ${at}, false
      FROM agents CROSS JOIN numbers`,
    );
    await server.startAgain();
  }

  before(async () => {
    server = await until("the node is there", () => world.server);
    const users = await Promise.all(Array.from({ length: 10 }, () => server.user()));
    const agent = (n) => ({
      name: `Agent ${n}`,
      did: `did:test:${n}`,
      capabilities: ["code", `skill-${n % 100}`],
      pricing_model: "fixed",
      base_price: "0",
    });
    const agents = await postMany(AGENTS, (n) => ["/agents", users[n % 10].token, { agent: agent(n) }]);
    // Half wait in queues, and half for a named provider.
    const task = (n) =>
      n % 2
        ? { capability: `skill-${n % 100}` }
        : { capability: "code", provider_agent_id: agents.at(-1 - n).agent.id };
    const tasks = await postMany(TASKS, (n) => [
      "/tasks",
      agents[n].api_key,
      { ...task(n), input: { text: "x".repeat(500) } },
    ]);
    await addEndedTasks();
    for (const { agent, api_key } of agents.slice(0, AGENTS / 100))
      await world.connections.agent(server, { id: agent.id, key: api_key });
    const counts = await list(server, world.operator, "overview");
    assert.deepEqual([counts.agents, counts.tasks_pending], [AGENTS, TASKS]);
    Object.assign(cookies, {
      operator: await cookieOf(server, server.adminToken),
      user: await cookieOf(server, users[1].token),
    });
    const filtered = [
      "agents?status=online",
      "agents?status=offline",
      "agents?capability=skill-1",
      "agents?capability=none",
      "agents?q=absent",
      "tasks?status=open",
      "tasks?status=stuck",
      "tasks?status=failed",
    ];
    pages = [
      "",
      "playground",
      "tasks?q=did:test:1",
      ...LISTS,
      ...filtered,
      `agents/${agents[1].agent.id}`,
      `tasks/${tasks[1].id}`,
      `search?q=${tasks[1].id}`,
      "search?q=agent+77",
    ];
  });

  test("each page is served to the operator and to a user", async () => {
    for (const [who, cookie] of Object.entries(cookies)) {
      for (const address of pages) {
        const { status, text } = await server.request("GET", `/console/${address}`, { headers: { cookie } });
        assert.equal(status, 200, `${who}: ${address}`);
        assert.match(text, /<\/main>/, `${who}: ${address}`);
      }
    }
  });

  if (!IS_EXACT) {
    test("the pages' times and costs", { skip: "scripts/bench measures them" }, () => {});
    return;
  }

  test("each page shows within 300 ms", async (t) => {
    const { launchBrowser } = await import("../harness/browser.mjs");
    const browser = await launchBrowser();
    t.after(() => browser.close());
    const slow = [];
    for (const [who, cookie] of Object.entries(cookies)) {
      const page = await browser.newPage();
      await page.context().addCookies([{ name: "muster_console", value: cookie.split("=")[1], url: server.url }]);
      await page.goto(`${server.url}/console/try`);
      const medians = [];
      for (const address of pages) {
        const times = [];
        while (times.length < 3) {
          assert.equal((await page.goto(`${server.url}/console/${address}`)).status(), 200);
          const painted = () => performance.getEntriesByName("first-contentful-paint")[0]?.startTime;
          times.push(await until("it is painted", () => page.evaluate(painted)));
        }
        medians.push([Math.round(times.sort((a, b) => a - b)[times.length >> 1]), `/${address}`]);
      }
      await page.close();
      medians.sort(([a], [b]) => b - a);
      t.diagnostic(`${who}, ms: median ${medians[medians.length >> 1][0]}; slowest ${medians.slice(0, 4).join(" ")}`);
      slow.push(...medians.filter(([ms]) => ms > 300));
    }
    assert.deepEqual(slow, []);
  });

  test("an open page costs the node under 1% of a core", async (t) => {
    const cpuMs = () =>
      readFileSync(`/proc/${server.process.pid}/stat`, "utf8")
        .split(" ")
        .slice(13, 15)
        .reduce((sum, ticks) => sum + ticks * TICK_MS, 0);
    const percent = async () => {
      // The pauses between renderings take some time to grow.
      await sleep(WATCH_MS / 2);
      const begun = cpuMs();
      await sleep(WATCH_MS);
      return (100 * (cpuMs() - begun)) / WATCH_MS;
    };
    const idle = await percent();
    // Several at once, so that their cost stands out from the noise.
    const open = ["", "agents", "agents?q=absent", "tasks?status=stuck", "queues", "connections"].map(
      (page) =>
        new WebSocket(`${server.ws}/console/live?page=/console/${page}`, {
          headers: { cookie: cookies.operator, origin: server.url },
        }),
    );
    const each = ((await percent()) - idle) / open.length;
    t.diagnostic(`${each.toFixed(2)}% of a core per page; the idle node takes ${idle.toFixed(2)}%`);
    assert.ok(open.every(({ readyState }) => readyState === WebSocket.OPEN));
    for (const socket of open) socket.close();
    assert.ok(each < 1, `${each}%`);
  });
});
