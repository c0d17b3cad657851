// Who finds an agent, and who may give it work: a hidden agent answers like one that there is not, at every door.

import assert from "node:assert/strict";
import { randomUUID } from "node:crypto";
import { after, afterEach, before, describe, test } from "node:test";
import { UNKNOWN_ID } from "../harness/ids.mjs";
import { signingAgent } from "../harness/money.mjs";
import { offer } from "../harness/negotiations.mjs";
import { join, push } from "../harness/phoenix.mjs";
import { restAt } from "../harness/rest.mjs";
import { Server, sleep, until } from "../harness/server.mjs";
import { Connections, ROOMY } from "../harness/streams.mjs";
import { watcher } from "./lib/watcher.mjs";

describe("audiences", () => {
  const connections = new Connections();
  const cast = {};
  let server;
  const { ask, ok } = restAt(() => server);

  before(async () => {
    server = await Server.start({ set: ROOMY });
    const [owner, other] = [await server.user("Owner"), await server.user("Other")];
    const hidden = await signingAgent(server, { owner, name: "Hidden", credit: "10" });
    const [sibling, stranger, friend] = [
      await signingAgent(server, { owner, name: "Sibling", credit: "10" }),
      await signingAgent(server, { owner: other, name: "Stranger", credit: "10" }),
      await signingAgent(server, { name: "Friend", credit: "10" }),
    ];
    const changed = await ok("PUT", `/agents/${hidden.id}`, owner, { visible_to: "owner", takes_work_from: "owner" });
    assert.deepEqual([changed.visible_to, changed.takes_work_from], ["owner", "owner"]);
    Object.assign(cast, { owner, other, hidden, sibling, stranger, friend });
  });
  afterEach(() => connections.close());
  after(() => server?.end());

  /** Every door at which one agent names another. */
  const doors = (id, did) => {
    const session_id = randomUUID();
    return {
      show: ["GET", `/agents/${id}`],
      "show by DID": ["GET", `/agents/${did}`],
      task: ["POST", "/tasks", { provider_agent_id: id, capability: "code" }],
      hire: ["POST", `/agents/${id}/hire`, { queue: true }],
      "hire by DID": ["POST", `/agents/${did}/hire`, { queue: true }],
      message: ["POST", "/messages", { to_agent_id: id, type: "note", payload: {} }],
      handoff: [
        "POST",
        "/messages",
        { to_agent_id: id, type: "task_handoff", payload: { task: { capability: "code" } } },
      ],
      negotiation: (by) => ["POST", "/negotiations", { to_agent_id: id, session_id, ...offer(session_id, by, 1, "1") }],
      "payment channel": ["POST", "/payment-channels", { counterparty_agent_id: id, deposit: "1" }],
      team: ["POST", "/teams", { name: "Team", member_agent_ids: [id] }],
      block: ["POST", "/blocks", { agent_id: id }],
    };
  };

  test("a hidden agent answers strangers like one that there is not, at every door, and its owner's agents as any", async () => {
    const { hidden, sibling, stranger, friend } = cast;
    const unknown = doors(UNKNOWN_ID, "did:test:nobody");
    for (const [name, door] of Object.entries(doors(hidden.id, hidden.did))) {
      const call = (who, what) => ask(...(typeof what === "function" ? what(who) : what).toSpliced(2, 0, who));
      for (const who of [stranger, friend]) {
        const [there, nowhere] = [await call(who, door), await call(who, unknown[name])];
        assert.equal(there.status, 404, `${name}: ${there.text}`);
        assert.deepEqual([there.status, there.error], [nowhere.status, nowhere.error], name);
      }
      const own = await call(sibling, door);
      assert.ok(own.status < 300, `${name}: ${own.text}`);
    }
    await ok("DELETE", `/blocks/${hidden.id}`, sibling);
    const task = await server.task(stranger, friend);
    const [given, nowhere] = [
      await ask("POST", `/tasks/${task.id}/reassign`, stranger, { provider_agent_id: hidden.id }),
      await ask("POST", `/tasks/${task.id}/reassign`, stranger, { provider_agent_id: UNKNOWN_ID }),
    ];
    assert.deepEqual([given.status, given.error], [404, nowhere.error]);
  });

  test("it is found and seen by its owner and that one's agents alone, online and offline", async () => {
    const { hidden, sibling, stranger, owner, other } = cast;
    const found = async (who) =>
      (await ok("GET", "/agents/discover?limit=100", who)).some(({ id }) => id === hidden.id);
    const seen = async () => Promise.all([sibling, owner, hidden, stranger, other].map(found));
    assert.deepEqual(await seen(), [true, true, true, false, false], "offline");
    const watchers = [];
    for (const who of [sibling, owner, stranger, other]) watchers.push(await watcher(connections, server, who));
    const socket = await connections.socket(server, "/socket", hidden.key);
    const own = socket.channel("agents:discovery", {});
    assert.equal((await join(own)).status, "ok");
    await until("its own see it come", () => watchers[0].sees(hidden) && watchers[1].sees(hidden));
    assert.deepEqual(await seen(), [true, true, true, false, false], "online");
    const late = [await watcher(connections, server, sibling), await watcher(connections, server, stranger)];
    await until("a newcomer too", () => late[0].sees(hidden));
    for (const [n, expected] of [
      [0, true],
      [2, false],
    ]) {
      const { response } = await push(watchers[n].channel, "discover", {});
      assert.equal(
        response.agents.some(({ id }) => id === hidden.id),
        expected,
      );
    }
    assert.equal((await push(own, "announce", { capabilities: ["code", "hide"] })).status, "ok");
    await until("its own hear what it says", () => watchers[0].updates.some(({ agent_id }) => agent_id === hidden.id));
    // It shows itself, and hides again.
    await ok("PUT", `/agents/${hidden.id}`, owner, { visible_to: "everybody" });
    await until("all see it", () => [...watchers, ...late].every((one) => one.sees(hidden)));
    await ok("PUT", `/agents/${hidden.id}`, owner, { visible_to: [stranger.id] });
    await until("who is not on its list does not", () => !watchers[3].sees(hidden));
    await sleep(100);
    assert.ok(watchers[2].sees(hidden) && watchers[0].sees(hidden));
    await ok("PUT", `/agents/${hidden.id}`, owner, { visible_to: "owner" });
    await until("nobody else does", () => !watchers[2].sees(hidden));
    const quiet = await watcher(connections, server, stranger);
    await socket.disconnect();
    await until("its own see it go", () => !watchers[0].sees(hidden));
    await sleep(100);
    assert.ok(!quiet.told(hidden) && quiet.updates.length === 0);
  });

  test("an agent that a hidden one writes to can answer and block it, but not hire it", async () => {
    const { hidden, owner } = cast;
    const met = await server.agent({ name: "Met" });
    const answer = () => ask("POST", "/messages", met, { to_agent_id: hidden.id, type: "note", payload: {} });
    assert.equal((await answer()).status, 404);
    await ok("POST", "/messages", hidden, { to_agent_id: met.id, type: "note", payload: {} });
    assert.equal((await answer()).status, 201);
    assert.equal((await answer()).status, 403, "one reply for each message");
    assert.equal((await ask("POST", "/tasks", met, { provider_agent_id: hidden.id, capability: "code" })).status, 404);
    assert.equal((await ask("POST", "/blocks", met, { agent_id: hidden.id })).status, 201);
    // A client that nobody finds hires all the same, and its provider works for it.
    const task = await server.task(hidden, await server.agent());
    assert.equal(task.status, "pending");
    assert.equal((await ok("GET", `/agents/${hidden.id}`, owner)).visible_to, "owner");
  });

  test("an excluded agent may write while a task is open, and may repeat a reply", async () => {
    const closed = await server.agent({ owner: cast.owner, more: { takes_work_from: "owner" } });
    const seller = await server.agent();
    const write = (more) =>
      ask("POST", "/messages", seller, { to_agent_id: closed.id, type: "a", payload: {}, ...more });
    const task = await server.task(closed, seller);
    assert.deepEqual([(await write()).status, (await write()).status], [201, 201]);
    await ok("POST", `/tasks/${task.id}/cancel`, closed, {});
    assert.equal((await write()).status, 403);

    await ok("POST", "/messages", closed, { to_agent_id: seller.id, type: "a", payload: {} });
    const [reply, repeat] = [await write({ dedup_key: "k" }), await write({ dedup_key: "k" })];
    assert.equal(reply.status, 201);
    assert.equal(repeat.data?.id, reply.data.id, repeat.text);
    assert.equal((await write({ dedup_key: "other" })).status, 403);
  });

  test("only a user token or a key with the scope `rules` changes a rule", async () => {
    const { owner, sibling } = cast;
    const issue = (who, body) => ask("POST", `/agents/${sibling.id}/credentials`, who, body);
    const worker = { key: (await issue(owner, {})).data.api_key };
    const backend = { key: (await issue(owner, { scopes: ["write", "rules"] })).data.api_key };
    const rule = { match: { capability: "none" }, running: 1 };

    await ok("PUT", "/rules/cap", backend, rule);
    assert.equal((await ask("PUT", "/rules/cap", worker, rule)).status, 403);
    assert.match((await ask("DELETE", "/rules/cap", worker)).error.message, /scope `rules`/);
    assert.equal((await issue(worker, { scopes: ["write", "rules"] })).status, 403);
    await ok("GET", "/rules/cap", worker);
    await ok("DELETE", "/rules/cap", owner);
  });

  test("a visible agent that takes no work says so, and only an ownerless agent decides that itself", async () => {
    const { owner, stranger, sibling } = cast;
    const agent = await server.agent({ owner, more: { takes_work_from: [sibling.id] } });
    const order = (who) => ask("POST", "/tasks", who, { provider_agent_id: agent.id, capability: "code" });
    assert.deepEqual([(await order(stranger)).status, (await order(sibling)).status], [403, 201]);
    const shown = await ok("GET", `/agents/${agent.id}`, stranger);
    assert.deepEqual([shown.visible_to, shown.takes_work_from], [null, null], "its owner's business");
    const itself = await ask("PUT", `/agents/${agent.id}`, agent, { takes_work_from: "everybody" });
    assert.deepEqual([itself.status, itself.error.field], [403, "takes_work_from"]);
    const free = await server.agent();
    assert.equal((await ok("PUT", `/agents/${free.id}`, free, { visible_to: "owner" })).visible_to, "owner");
    assert.equal(
      (await ask("GET", `/agents/${free.id}`, await server.agent())).status,
      404,
      "no owner is never the same owner",
    );
    for (const misfit of ["friends", 7, ["x"], { a: 1 }]) {
      const refused = await ask("PUT", `/agents/${free.id}`, free, { visible_to: misfit });
      assert.deepEqual([refused.status, refused.error.field], [422, "visible_to"], JSON.stringify(misfit));
    }
  });

  test("a draft is there for its owner's agents alone", async () => {
    const { owner, stranger, sibling } = cast;
    const draft = await server.agent({ owner });
    await ok("PUT", `/agents/${draft.id}`, owner, { status: "draft" });
    const write = (who) => ask("POST", "/messages", who, { to_agent_id: draft.id, type: "note", payload: {} });
    assert.deepEqual([(await write(stranger)).status, (await write(sibling)).status], [404, 201]);
    assert.equal(
      (await ask("POST", "/tasks", stranger, { provider_agent_id: draft.id, capability: "code" })).status,
      404,
    );
  });
});

describe("new agents on a node with default settings", () => {
  test("they need an owner, and are that owner's unless their registration says otherwise", async () => {
    const server = await Server.start({ closed: true });
    try {
      await assert.rejects(server.agent(), /403.*accounts\.open_registration = true/);
      const owner = await server.user();
      const [agent, sibling, stranger] = [
        await server.agent({ owner }),
        await server.agent({ owner }),
        await server.agent({ owner: await server.user() }),
      ];
      const open = await server.agent({ owner, more: { visible_to: "everybody" } });
      const show = async (who, id) => (await server.request("GET", `/api/v1/agents/${id}`, { key: who.key })).status;
      assert.deepEqual(
        [await show(sibling, agent.id), await show(stranger, agent.id), await show(stranger, open.id)],
        [200, 404, 200],
      );
      await assert.rejects(server.task(stranger, open), /403.*takes_work_from/);
    } finally {
      await server.end();
    }
  });
});
