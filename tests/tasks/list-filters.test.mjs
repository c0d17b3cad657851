// Lists find their rows through several indexes. Each pair of filters must give what a plain scan gives.

import assert from "node:assert/strict";
import { before, describe, test } from "node:test";
import { muster } from "../harness/cli.mjs";
import { onQueues } from "../harness/queues.mjs";
import { credentialOf } from "../harness/rest.mjs";
import { until } from "../harness/server.mjs";
import { query, urlOf } from "../harness/stored.mjs";

describe("the filters of lists", () => {
  const world = onQueues();
  const [tasks, messages] = [[], []];
  let users, agents, filters;

  before(async () => {
    const { server } = world;
    users = [await server.user(), await server.user()];
    const add = async (owner) => ({ ...(await server.agent({ owner, capabilities: ["chat", "draw"] })), user: owner });
    agents = [await add(users[0]), await add(users[0]), await add(users[1])];
    for (let n = 0; n < 45; n += 1) {
      const [client, provider] = [agents[n % 3], agents[Math.floor(n / 3) % 3]];
      if (client === provider) continue;
      const terms = {
        capability: n % 4 ? "chat" : "draw",
        external_client: `person-${n % 5}`,
        tags: { org: `${n % 2}` },
      };
      const post = (path, body) => server.ok("POST", `/api/v1${path}`, { key: client.key, body });
      const { id } = await post("/tasks", { ...terms, provider_agent_id: provider.id, input: {} });
      if (n % 7 < 3) await post(`/tasks/${id}/cancel`, {});
      tasks.unshift({ id, client, provider, status: n % 7 < 3 ? "cancelled" : "pending", ...terms });
      const message = await post("/messages", { to_agent_id: provider.id, type: "note", payload: {} });
      messages.unshift({ id: message.id, client, provider });
    }
    filters = [
      ["status=cancelled", ({ status }) => status === "cancelled"],
      ["capability=draw", ({ capability }) => capability === "draw"],
      ["tags=org=1", ({ tags }) => tags.org === "1"],
      [`agent_id=${agents[2].id}`, ({ client, provider }) => [client, provider].includes(agents[2])],
      ["external_client=person-2", (task) => task.external_client === "person-2"],
      [`client_agent_id=${agents[1].id}`, ({ client }) => client === agents[1]],
      [`provider_agent_id=${agents[0].id}`, ({ provider }) => provider === agents[0]],
    ];
  });

  const isOf = (who) => (row) => [row.client, row.provider].some((agent) => agent === who || agent.user === who);

  /** Reads all pages, and compares their rows and their total. */
  async function assertList(who, path, expected) {
    const found = [];
    for (let cursor = ""; cursor !== null;) {
      const { body, text } = await world.server.request(
        "GET",
        `/api/v1${path}&limit=7&cursor=${cursor}`,
        credentialOf(who),
      );
      assert.equal(body.meta.pagination?.total_count, expected.length, `${path}: ${text.slice(-300)}`);
      found.push(...body.data.map(({ id }) => id));
      cursor = body.meta.pagination.cursor;
    }
    assert.deepEqual(
      found,
      expected.map(({ id }) => id),
      path,
    );
  }

  async function assertPairs(who, path, all) {
    for (const [index, [one, hasOne]] of all.entries()) {
      for (const [other, hasOther] of [["", () => true], ...all.slice(index + 1)]) {
        await assertList(who, `${path}?${one}&${other}`, tasks.filter(isOf(who)).filter(hasOne).filter(hasOther));
      }
    }
  }

  test("of the API give an agent and a user their matching tasks, newest first", async () => {
    await assertPairs(agents[0], "/tasks", filters);
    await assertPairs(users[0], "/tasks", filters);
  });

  test("of the console do so too, also for messages", async () => {
    await assertPairs(users[0], "/admin/tasks", filters.slice(0, 4));
    await assertList(users[1], "/admin/messages?", messages.filter(isOf(users[1])));
    const withAgent = messages.filter(isOf(users[0])).filter(isOf(agents[2]));
    await assertList(users[0], `/admin/messages?agent_id=${agents[2].id}`, withAgent);
  });

  test("work together with one that names a few tasks", async () => {
    const [{ id, client, capability, tags }] = tasks;
    for (const filter of [`capability=${capability}`, `tags=org=${tags.org}`]) {
      await assertList(client.user, `/admin/tasks?q=${id}&${filter}`, [{ id }]);
      await assertList(client.user, `/admin/tasks?status=dead_letter&${filter}`, []);
      await assertList(client, `/tasks?hiring_id=${id}&${filter}`, []);
    }
  });

  test("get their indexes from `muster store index`, or on PostgreSQL from a running node", async () => {
    const { server } = world;
    const catalog = urlOf(server) ? "pg_indexes WHERE indexname" : "sqlite_schema WHERE name";
    const hasIndex = async () =>
      (await query(server, `SELECT count(*) FROM ${catalog} = 'tasks_by_capability'`)) === "1";
    await server.stop();
    await query(server, "DROP INDEX tasks_by_capability");
    const env = urlOf(server) ? { MUSTER_STORE_URL: urlOf(server) } : { MUSTER_STORE_DATA_DIR: server.dataDir };
    const { code, stdout, stderr } = await muster(["store", "index"], { env });
    assert.deepEqual([code, stdout.trim(), await hasIndex()], [0, "The store has all its indexes.", true], stderr);
    await query(server, "DROP INDEX tasks_by_capability");
    await server.startAgain();
    await assertPairs(agents[0], "/tasks", filters.slice(0, 3));
    await until("the index is there", hasIndex);
  });
});
