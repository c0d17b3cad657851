// Deleting tasks, end users, agents and users: their content is found nowhere, and everybody else's stays.

import assert from "node:assert/strict";
import { once } from "node:events";
import { describe, test } from "node:test";
import WebSocket from "ws";
import { LISTS, cookieOf, endpointOf, submit } from "../harness/admin.mjs";
import { storedInstance } from "../harness/bare-host.mjs";
import { Canaries, Requests, WEBHOOKS_HERE, plantTask, plantTurn, plantUser } from "../harness/canaries.mjs";
import { muster } from "../harness/cli.mjs";
import { Chat, act, appFor, delegate, idsOf, shout } from "../harness/conversations.mjs";
import { becomes } from "../harness/hosted-world.mjs";
import { Session, eventsIn } from "../harness/mcp.mjs";
import { assertSound, credit, money, openChannel } from "../harness/money.mjs";
import { onQueues } from "../harness/queues.mjs";
import { assertRefused, restAt } from "../harness/rest.mjs";
import { PATIENCE_MS, until } from "../harness/server.mjs";
import { dump } from "../harness/stored.mjs";

describe("erasure", () => {
  const world = onQueues([WEBHOOKS_HERE]);
  const { ask, ok } = restAt(() => world.server);
  const operator = () => ({ token: world.server.adminToken });
  const stored = async (canaries) => canaries.foundIn(await dump(world.server));
  const statusOf = async (path, who = operator()) => (await ask("GET", path, who)).status;

  test("a user's content goes from every table and route, and another user's stays", async () => {
    const { server } = world;
    const { canaries, requests, fleet, partner } = await plantUser(server, world.open);
    const other = await plantUser(server, world.open);
    for (const list of LISTS) await requests.ok(operator(), `GET ${endpointOf(list)}`);
    await becomes(() => stored(canaries), canaries.kinds);
    assert.ok(canaries.foundIn(await requests.repeat()).length > 30);
    const line = await fleet.line(fleet.client);
    const { entries } = await ok("GET", "/admin/ledger/audit", operator());

    assert.deepEqual(await ok("DELETE", `/admin/users/${fleet.owner.id}`, operator()), {
      removed: true,
      tasks_deleted: 10,
    });
    assert.deepEqual(await stored(canaries), []);
    assert.deepEqual(canaries.foundIn(await requests.repeat()), []);
    assert.deepEqual(await stored(other.canaries), other.canaries.kinds);
    assert.deepEqual(
      [await statusOf("/tasks", fleet.client), await statusOf("/tasks", fleet.owner), line.socket.readyState],
      [401, 401, 3],
    );
    await assertSound(server);
    assert.equal(
      (await ok("GET", "/admin/ledger/audit", operator())).entries,
      entries + 1,
      "and the refund of the partner's hiring",
    );
    assert.deepEqual((await money(server, partner)).map(Number), [11, 0]);
    assert.deepEqual(
      (await ok("GET", "/teams", partner)).map(({ name }) => name),
      ["The partner's", "The partner's"],
    );
    assertRefused(await ask("DELETE", `/admin/users/${fleet.owner.id}`, operator()), 404, "NOT_FOUND");
    assert.doesNotMatch(server.logs, /ERROR/);
  });

  test("a task goes with its stored responses, whose keys stay used", async () => {
    const fleet = await world.fleet();
    const [canaries, requests] = [new Canaries(), new Requests(world.server)];
    const provider = await world.server.agent();
    const task = await plantTask(fleet, provider, canaries.word, requests);
    assert.deepEqual(await stored(canaries), canaries.kinds);

    await ok("DELETE", `/tasks/${task.id}`, fleet.owner);
    assert.deepEqual(canaries.foundIn(await requests.repeat()), []);
    assertRefused(await world.server.request(...requests.sent[0]), 409, "IDEMPOTENCY_ANSWER_NOT_KEPT");
    assert.deepEqual(await ok("GET", "/tasks", fleet.client), []);

    // The provider's usage totals are its own.
    assert.deepEqual(await stored(canaries), ["meter"]);
    await ok("DELETE", `/agents/${provider.id}`, provider);
    assert.deepEqual(await stored(canaries), []);
  });

  test("the key of a deleted task is rejected", async () => {
    const fleet = await world.fleet();
    const provider = await world.server.agent({ capabilities: [fleet.capability] });
    const variants = { queued: {}, large: { input: "x".repeat(70_000) }, named: { provider_agent_id: provider.id } };
    const bodies = Object.entries(variants).flatMap(([name, fields]) =>
      [1, 2, 3].map((number) => ({ capability: fleet.capability, ...fields, key: `${name}-${number}` })),
    );
    const submitAll = () => Promise.all(bodies.map((body) => ask("POST", "/tasks", fleet.client, body)));

    const tasks = (await submitAll()).map(({ data }) => data);
    assert.deepEqual(idsOf((await submitAll()).map(({ data }) => data)), idsOf(tasks));
    for (const task of tasks) {
      await ok("POST", `/tasks/${task.id}/cancel`, fleet.client, {});
      await ok("DELETE", `/tasks/${task.id}`, fleet.client);
    }
    for (const answer of await submitAll()) assertRefused(answer, 409, "IDEMPOTENCY_ANSWER_NOT_KEPT");
    assert.deepEqual(await ok("GET", "/tasks", fleet.client), []);
  });

  test("the key of a deleted turn is rejected, also after its conversation is gone", async () => {
    const fleet = await world.fleet();
    const chat = new Chat(fleet);
    const turns = [await chat.send("hello", { key: "a" }), await chat.send("hello", { key: "b" })];
    for (const { id } of turns.toReversed()) await ask("POST", `/tasks/${id}/cancel`, fleet.client, {});
    for (const [index, key] of ["a", "b"].entries()) {
      await ok("DELETE", `/tasks/${turns[index].id}`, fleet.client);
      assertRefused(await chat.trySend("hello", { key }), 409, "IDEMPOTENCY_ANSWER_NOT_KEPT");
    }
    await chat.send("hello", { key: "c" });
  });

  test("an open task, or an open parent, is named; an ended one takes its children along", async () => {
    const fleet = await world.fleet();
    const worker = await fleet.worker({ slots: 2 });
    const parent = await fleet.give();
    const claim = await worker.next();
    const child = await delegate(worker, claim);
    await act(worker, "complete", await worker.next());
    for (const { id } of [parent, child]) {
      const refused = await ask("DELETE", `/tasks/${id}`, fleet.owner);
      assertRefused(refused, 409, "ERASURE_BLOCKED");
      assert.deepEqual(refused.error.details.open_tasks, [parent.id]);
    }
    await act(worker, "complete", claim);
    await ok("DELETE", `/tasks/${parent.id}`, fleet.client);
    assert.equal(await statusOf(`/tasks/${child.id}`), 404);
  });

  test("a turn leaves its conversation, which goes on, and ends with its last turn", async () => {
    const fleet = await world.fleet();
    await fleet.worker({ does: shout });
    const chat = new Chat(fleet);
    const turns = [];
    for (const text of ["one", "two", "three", "four"]) turns.push(await chat.exchange(text));
    for (const at of [1, 3, 0]) await ok("DELETE", `/tasks/${turns[at].id}`, fleet.client);
    const left = [turns[2], await chat.exchange("five")];
    const { data, body } = await chat.ask("GET /turns");
    assert.deepEqual(
      [idsOf(data).sort(), body.meta.pagination.total_count, (await chat.ok("GET")).title],
      [idsOf(left), 2, ""],
    );
    for (const { id } of left) await ok("DELETE", `/tasks/${id}`, fleet.client);
    assert.equal((await chat.ask("GET")).status, 404);
  });

  test("an end user goes with their open turns and children, whatever their name", async () => {
    const fleet = await world.fleet();
    const app = await appFor(fleet);
    const [gone, kept] = [new Canaries(), new Canaries()];
    const name = `auth0|/${gone.word("name")}+x@example.com`;
    await plantTurn(fleet, app.user(name), gone.word);
    await plantTurn(fleet, app.user(kept.word("name")), kept.word);
    await fleet.give({ external_client: name, input: gone.word("alone") });
    await ok("DELETE", `/external-clients/${encodeURIComponent(name)}`, await fleet.agent());
    assert.deepEqual(await stored(gone), gone.kinds, "another agent's end user is somebody else");

    await ok("DELETE", `/external-clients/${encodeURIComponent(name)}`, fleet.client);
    assert.deepEqual([await stored(gone), await stored(kept)], [[], kept.kinds]);
    const { token } = (await app.call("POST", "/tokens", { peerId: name, targets: ["*"] })).body;
    await new Chat(fleet, "again", { token }).send("Hello");
  });

  test("an erasure ends the end user's earlier tokens and their connections", async () => {
    const fleet = await world.fleet();
    const app = await appFor(fleet);
    const issue = async (peerId, bearer) => {
      const { body } = await app.call("POST", "/tokens", { peerId, targets: ["*"] }, { bearer });
      return { token: body.token };
    };
    const earlier = [await issue("ada"), await issue("ada", fleet.client.key), app.user("ada")];
    const other = await issue("bob");
    const statusOf = async (who) => (await ask("GET", "/conversations", who)).status;
    const connect = ({ token }) => new WebSocket(`${world.server.ws}/v1?token=${token}`);

    const socket = connect(earlier[0]);
    await once(socket, "message");
    const closed = once(socket, "close");
    await ok("DELETE", "/external-clients/ada", await fleet.agent());
    assert.deepEqual(await Promise.all(earlier.map(statusOf)), [200, 200, 200], "another agent's end user");

    await ok("DELETE", "/external-clients/ada", fleet.client);
    await closed;
    assert.deepEqual(await Promise.all(earlier.map(statusOf)), [401, 401, 401]);
    assert.match(String((await once(connect(earlier[0]), "close"))[1]), /invalid, revoked or expired/);
    assert.deepEqual(await Promise.all([other, await issue("ada")].map(statusOf)), [200, 200]);
  });

  test("every name of an end user gets a token, and an erasure says whether it found them", async () => {
    const fleet = await world.fleet();
    const app = await appFor(fleet);
    const tokenFor = (peerId, bearer) => app.call("POST", "/tokens", { peerId, targets: ["*"] }, { bearer });
    const erase = (name) => ok("DELETE", `/external-clients/${encodeURIComponent(name)}`, fleet.client);
    for (const name of ["josé", "李".repeat(128)]) {
      const turn = { message: "hi", capability: fleet.capability };
      await ok("POST", `/conversations/c/turns?external_client=${encodeURIComponent(name)}`, fleet.client, turn);
      for (const bearer of [fleet.client.key, app.key.secret]) {
        const { token } = (await tokenFor(name, bearer)).body;
        assert.equal((await ok("GET", "/conversations/c/turns", { token })).length, 1);
      }
      assert.deepEqual(await erase(name), { removed: true, tasks_deleted: 1, found: true });
    }
    assert.equal((await tokenFor("李".repeat(129), fleet.client.key)).body.error, "invalid_peer_id");

    assert.deepEqual(await erase("josé"), { removed: true, tasks_deleted: 0, found: false });
    const ended = await muster(["end-user", "delete", " pad ", "--url", world.server.url, "--token", fleet.client.key]);
    assert.equal(ended.code, 1);
    assert.match(ended.stderr, /no data was found for the end user " pad "\. Either the data was already deleted/);
  });

  test("the erasure of an end user names the apps and classes that may still have their data", async () => {
    const { server } = world;
    const fleet = await world.fleet();
    const erase = () => ok("DELETE", "/external-clients/ada", fleet.client);
    assert.deepEqual(await erase(), { removed: true, tasks_deleted: 0, found: false });

    const app = await appFor(fleet);
    assert.equal((await erase()).remaining_in_apps, undefined);
    await app.namespace("log", { history_messages: 10, history_ms: 60_000 });
    const peer = await app.peer("ada");
    await peer.ask({ type: "publish", channel: "log/a", data: "hello" });
    await peer.close();
    const instance = await storedInstance(server, await fleet.agent());
    const erased = await erase();
    assert.deepEqual([erased.remaining_in_apps, erased.remaining_in_classes], [[app.id], [instance.class]]);

    const ended = await muster(["end-user", "delete", "ada", "--url", server.url, "--token", fleet.client.key]);
    assert.match(ended.stderr, /hosted classes may contain[^]*These apps keep/);

    await fleet.give({ external_client: "ada" });
    const headers = { origin: server.url, cookie: await cookieOf(server, fleet.owner.token) };
    const page = await submit(server, `agents/${fleet.client.id}/end-users/delete`, { name: "ada" }, headers);
    assert.match(await page.text(), new RegExp(`until those expire: ${app.id}`));
  });

  test("clients keep what a deleted agent did, get their escrow back, and another worker takes its claim", async () => {
    const { server } = world;
    const fleet = await world.fleet();
    await credit(server, fleet.client, "5");
    const worker = await fleet.worker();
    const done = await fleet.give();
    await act(worker, "complete", await worker.next(), { output: "kept" });
    const claimed = await fleet.give();
    await worker.next();
    const named = await fleet.give({ provider_agent_id: worker.agent.id, price: "2" });

    await ok("DELETE", `/agents/${worker.agent.id}`, fleet.owner);
    assert.equal(await statusOf(`/agents/${worker.agent.id}`), 404);
    const shown = await ok("GET", `/tasks/${done.id}`, fleet.owner);
    assert.deepEqual([shown.output, shown.provider_agent_id], ["kept", null]);
    assert.equal((await fleet.show(named)).status, "cancelled");
    assert.deepEqual((await money(server, fleet.client)).map(Number), [5, 0]);
    const successor = await fleet.worker({ agent: await fleet.agent({ more: { did: worker.agent.did } }) });
    assert.equal((await successor.next()).task.id, claimed.id);
  });

  test("the children that a worker made stay with another client's task", async () => {
    const fleet = await world.fleet();
    const worker = await fleet.worker({ slots: 2 });
    await fleet.give({ external_client: "42" });
    const claim = await worker.next();
    const child = await delegate(worker, claim);
    await act(worker, "complete", await worker.next(), { output: "kept" });
    await act(worker, "release", claim, { sleep_ms: 3_600_000 });
    assert.equal((await ok("DELETE", "/external-clients/42", worker.agent)).tasks_deleted, 0);
    await ok("DELETE", `/agents/${worker.agent.id}`, fleet.owner);
    assert.equal((await fleet.show(child)).output, "kept");
    assert.equal((await ok("DELETE", "/external-clients/42", fleet.client)).tasks_deleted, 2);
  });

  test("an app whose agent is deleted takes no more end users, and can be changed", async () => {
    const fleet = await world.fleet();
    const app = await appFor(fleet);
    await ok("DELETE", `/agents/${fleet.client.id}`, fleet.owner);
    assert.equal((await new Chat(fleet, "chat", app.user("ada")).trySend("Hello")).status, 401);
    await app.owned("PATCH", "", { name: "Renamed" });
  });

  test("an MCP client that resumes does not get an erased task again", async () => {
    const fleet = await world.fleet();
    const task = await fleet.ok(fleet.client, `POST /${(await fleet.give({ input: "secret" })).id}/cancel`);
    const session = await Session.open(world.server, fleet.client);
    const [before, answer] = eventsIn((await session.call("get_task", { task_id: task.id })).text);
    const resumed = async () => {
      const stream = await session.listen({ "last-event-id": before.id });
      await until("the event", () => eventsIn(stream.text).some(({ id }) => id === answer.id)).finally(() =>
        stream.close(),
      );
      return stream.text.includes("secret");
    };
    assert.equal(await resumed(), true);
    await ok("DELETE", `/tasks/${task.id}`, fleet.client);
    await becomes(resumed, false);
  });

  test("money is named in the refusal, which changes nothing", async () => {
    const { a, b, id } = await openChannel(world.server);
    const task = await ok("POST", "/tasks", a, { provider_agent_id: b.id, capability: "code", price: "3" });
    const refused = await ask("DELETE", `/agents/${a.id}`, a);
    assertRefused(refused, 409, "ERASURE_BLOCKED");
    const { balances, escrow, payment_channels } = refused.error.details;
    assert.deepEqual([Number(balances[a.id]), Number(escrow[task.id]), payment_channels], [87, 3, [id]]);
    assert.equal((await ok("GET", `/tasks/${task.id}`, a)).status, "pending");
  });

  test("a recipient gets the messages that follow erased ones", async () => {
    const fleet = await world.fleet();
    const mailbox = await fleet.line(fleet.client, { topic: `messages:${fleet.client.id}` });
    for (const n of [1, 2]) {
      const sender = await world.server.agent();
      await ok("POST", "/messages", sender, { to_agent_id: fleet.client.id, type: "note", payload: { n } });
      await until(`message ${n}`, () => mailbox.all("new_message").some(({ payload }) => payload.n === n));
      await ok("DELETE", `/agents/${sender.id}`, sender);
    }
  });

  for (const way of ["the command line", "the console"]) {
    test(`${way} deletes a task, an end user, an agent and a user`, async () => {
      const { server } = world;
      const fleet = await world.fleet();
      const { client, owner } = fleet;
      const [ended, ofAda] = [await fleet.give(), await fleet.give({ external_client: "a/da ü" })];
      await fleet.ok(client, `POST /${ended.id}/cancel`);
      const stranger = { origin: server.url, cookie: await cookieOf(server, (await server.user()).token) };
      for (const [{ token }, command, form, path] of [
        [owner, ["task", "delete", ended.id], `tasks/${ended.id}`, `/tasks/${ended.id}`],
        [
          operator(),
          ["end-user", "delete", "a/da ü", "--agent", client.id],
          `agents/${client.id}/end-users`,
          `/tasks/${ofAda.id}`,
        ],
        [owner, ["agent", "delete", client.did], `agents/${client.id}`, `/agents/${client.id}`],
        [operator(), ["user", "delete", owner.id], `users/${owner.id}`, `/admin/users/${owner.id}/tokens`],
      ]) {
        await submit(server, `${form}/delete`, { name: "a/da ü" }, stranger);
        assert.equal(await statusOf(path), 200, path);
        if (way === "the console")
          await submit(
            server,
            `${form}/delete`,
            { name: "a/da ü" },
            { ...stranger, cookie: await cookieOf(server, token) },
          );
        else assert.equal((await muster([...command, "--url", server.url, "--token", token])).stderr, "");
        assert.equal(await statusOf(path), 404, path);
      }
    });
  }

  test("an erasure whose node is killed is finished after the restart", async () => {
    const { server } = world;
    // On a busy machine an erasure may end before the kill.
    const { canaries, fleet } = await until(
      "an erasure is cut short",
      async () => {
        const planted = await plantUser(server, world.open);
        const erasing = ask("DELETE", `/admin/users/${planted.fleet.owner.id}`, operator()).catch(() => "killed");
        await until("it has begun", async () => (await statusOf("/tasks", planted.fleet.client)) !== 200);
        await server.kill();
        const isCutShort = (await erasing) === "killed" && (await stored(planted.canaries)).length > 0;
        await server.startAgain();
        return isCutShort && planted;
      },
      4 * PATIENCE_MS,
    );
    await until("it is done", async () => (await statusOf(`/admin/users/${fleet.owner.id}/tokens`)) === 404);
    await becomes(() => stored(canaries), []);
  });
});
