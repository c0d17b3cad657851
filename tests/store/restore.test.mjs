// Follows docs/backup.md while workers and readers keep running.

import assert from "node:assert/strict";
import { cp, rename } from "node:fs/promises";
import { register } from "node:module";
import { test } from "node:test";
import { UserClient } from "../../sdk/typescript/dist/react/user-client.js";
import { list } from "../harness/admin.mjs";
import { muster } from "../harness/cli.mjs";
import { act, Chat } from "../harness/conversations.mjs";
import { releaseAll } from "../harness/holds.mjs";
import { Terminal } from "../harness/manual.mjs";
import { Fleet } from "../harness/queues.mjs";
import { App } from "../harness/realtime.mjs";
import { Schedules } from "../harness/schedules.mjs";
import { freshDatabase, Server, until } from "../harness/server.mjs";
import { readByFetch } from "../harness/sse.mjs";
import { sagaOf, UNDO } from "../harness/undos.mjs";
import { openGate, step } from "../libraries/lib/long-running.mjs";
import { Project, textOf } from "../libraries/lib/project.mjs";

// React is only a peer of the library, so it has to come from the tests' packages.
const RESOLVE_REACT = `export const resolve = (name, context, next) =>
  next(name === "react" ? ${JSON.stringify(import.meta.resolve("react"))} : name, context);`;
register(`data:text/javascript,${encodeURIComponent(RESOLVE_REACT)}`);
const { Follower } = await import("../../sdk/typescript/dist/react/task.js");

const HOUR_MS = 3_600_000;
const PAGE = "docs/backup.md";
const ON_POSTGRES = Boolean(process.env.TEST_MUSTER_STORE_URL);

/** Starts a node, and returns the manual's procedures for its store. */
async function operate(t, set) {
  const terminal = await Terminal.open();
  const server = await Server.start({ dataDir: terminal.home.file("muster-data"), set });
  const open = [];
  t.after(async () => {
    for (const close of open) close();
    await server.end();
    await terminal.close();
  });
  const [backUp, restore] = await terminal.examples(PAGE, ON_POSTGRES ? "PostgreSQL" : "The embedded store");
  const paste = (commands) =>
    terminal.paste(
      ON_POSTGRES ? `export MUSTER_STORE_URL='${server.launch.env.MUSTER_STORE_URL}'\n${commands}` : commands,
    );
  return {
    server,
    fleet: await Fleet.make(server, open),
    backUp: () => paste(backUp),
    markRestored: async () => paste((await terminal.examples(PAGE, "Snapshots"))[0]),
    async release() {
      const [commands] = await terminal.examples(PAGE, "What happens to tasks");
      await terminal.paste(`export MUSTER_URL='${server.url}' MUSTER_ADMIN_TOKEN='${server.adminToken}'\n${commands}`);
    },
    async restore() {
      await server.kill();
      const url = await freshDatabase();
      await paste(`EMPTY_DATABASE_URL='${url}'\n${restore}`);
      if (url) server.launch.env.MUSTER_STORE_URL = url;
      await server.startAgain();
    },
  };
}

const claimOf = (fleet, agent, task) => fleet.ok(agent, `POST /${task.id}/claim`, { lease_ms: 600_000 });

async function write(fleet, agent, { task, attempt }, ...words) {
  for (const content of words) await fleet.ok(agent, `POST /${task.id}/chunk`, { content, attempt });
}

/** What a reader shows that had `text` before it got these events. */
function shown(text, events) {
  for (const { event, data, payload = data } of events) {
    if (event === "stream.restart") text = "";
    if (event === "stream.chunk") text += payload.content;
  }
  return text;
}

const counting = (...numbers) =>
  numbers.map((n) => step(`step ${n}`, ["note", `ran ${n}`], ["key"], ["write", `${n} `]));
const SCRIPT = [...counting(1, 2), ["gate", "backup"], ...counting(3, 4), ["gate", "restore"], ...counting(5, 6)];

test("each library's worker replays, and its readers start over", async (t) => {
  const { server, backUp, restore, release } = await operate(t);
  const hasSteps = (task, count) =>
    until(`${count} steps`, async () => (await task.steps()).filter((s) => s.status === "completed").length === count);
  const runs = await Promise.all(
    ["python", "typescript", "rust"].map(async (language) => {
      const project = await Project.open(t, server, language);
      await project.worker();
      const task = await project.submit(SCRIPT);
      await hasSteps(task, 2);
      const read = project.caller([["task", task.id], ["text"], ["text"]]);
      return { language, project, task, read, reader: project.programs.at(-1) };
    }),
  );
  await backUp();
  for (const { project, task, reader } of runs) {
    await openGate(project, "backup");
    await hasSteps(task, 4);
    await until("the reader has four words", () => reader.lines.filter((line) => "note" in line).length === 4);
  }
  const page = new AbortController();
  t.after(() => page.abort());
  let hook;
  const client = new UserClient({ url: server.url, token: () => runs[0].project.env.MUSTER_CLIENT_KEY });
  const texts = new Set();
  void new Follower(client, runs[0].task.id, page.signal, ({ task }) => texts.add((hook = task)?.text)).run();
  await until("the page has four words", () => texts.has("1 2 3 4 "));
  await restore();
  for (const { task } of runs) assert.equal((await task.get()).hold.reason, "store_restored");
  await release();
  for (const { project } of runs) await openGate(project, "restore");
  for (const { language, project, task, read } of runs) {
    await t.test(language, async () => {
      assert.equal(await textOf(task), "1 2 3 4 5 6 ");
      assert.equal((await task.steps()).length, 6);
      const timesRun = (n) => project.notes(task).filter((note) => note === `ran ${n}`).length;
      assert.deepEqual([1, 2, 3, 4].map(timesRun), [1, 1, 2, 2]);
      assert.equal(new Set(project.notes(task).filter((note) => note.startsWith("key "))).size, 6);
      assert.deepEqual((await read).slice(1), [{ error: "restarted" }, "1 2 3 4 5 6 "]);
      assert.doesNotMatch(server.logs, /run `muster store mark-restored`/);
    });
  }
  await until("useTask shows the end", () => hook.status === "completed");
  assert.equal(hook.text, "1 2 3 4 5 6 ");
});

test("no worker continues after the output that a restore has lost", async (t) => {
  const { server, fleet, backUp, restore } = await operate(t);
  const agent = await fleet.agent();
  const named = () => fleet.give({ provider_agent_id: agent.id });
  const [queued, pending, begun, pooled] = [await fleet.give(), await named(), await named(), await named()];
  const running = await claimOf(fleet, agent, await fleet.give());
  const once = await claimOf(fleet, agent, await fleet.give({ tries_max: 1 }));
  await write(fleet, agent, { task: begun }, "kept");
  await backUp();
  const late = await claimOf(fleet, agent, queued);
  const unknown = await claimOf(fleet, agent, await fleet.give());
  await restore();
  for (const task of [queued, pending, begun, once.task]) {
    assert.equal((await fleet.show(task)).hold.reason, "store_restored");
    assert.ok(await fleet.refusal(agent, `POST /${task.id}/claim`));
  }
  for (const task of [pending, begun])
    assert.equal((await server.emit(task, agent, "while held")).error.code, "CLAIM_LOST");
  assert.deepEqual(await fleet.ok(agent, "POST /claim"), []);
  assert.equal(await releaseAll(server), 6);

  // Another process of the same agent is quicker than the one that had the task.
  const successor = await claimOf(fleet, agent, queued);
  const FAILED = ["TASK_NOT_ACTIVE", "failed", "store_restored"];
  for (const [name, { task, attempt }, ...expected] of [
    ["running in the backup", running, "CLAIM_LOST", "pending", undefined],
    ["claimed after the backup", late, "CLAIM_LOST", "in_progress", undefined],
    ["running with one try", once, "CLAIM_LOST", "pending", undefined],
    ["begun without a claim", { task: begun }, ...FAILED],
    ["pending for a provider without claims", { task: pending }, ...FAILED],
    ["created after the backup", unknown, "FORBIDDEN", undefined, undefined],
  ]) {
    await t.test(name, async () => {
      const { error } = await server.emit(task, agent, "after the hole", { attempt });
      const { data } = await fleet.ask(fleet.client, `GET /${task.id}`);
      assert.deepEqual([error?.code, data?.status, data?.error?.type], expected);
      assert.ok(await fleet.refusal(agent, `PUT /${task.id}/complete`, { attempt }));
    });
  }
  assert.equal((await fleet.ok(fleet.client, `GET /${running.task.id}`)).tries, 0);
  for (const { task, attempt } of [successor, await claimOf(fleet, agent, pooled)])
    assert.equal((await fleet.ok(agent, `PUT /${task.id}/complete`, { attempt })).status, "completed");
  await write(fleet, agent, { task: await fleet.ok(fleet.client, `POST /${begun.id}/retry`) }, "again");
});

test("work that was done after the backup waits for a release, and then has the same keys", async (t) => {
  const { server, fleet, backUp, restore } = await operate(t, ["drills.enabled=true"]);
  const saga = await sagaOf(fleet);
  const { agent } = saga;
  const order = await saga.claimed({ deadline_ms: 2 * HOUR_MS });
  await saga.run(order, 1, "charge");
  await act(saga.worker, "release", order, { events: { paid: 0 } });
  for (const line of [saga.worker, saga.undoer]) line.close();
  const note = { to_agent_id: agent.id, type: "note", payload: {} };
  await server.ok("POST", "/api/v1/messages", { key: fleet.client.key, body: note });

  /** Makes Muster create the tasks for the message and the undo. */
  async function causeTasks() {
    await server.ok("PUT", "/api/v1/agents/me", { key: agent.key, body: { handlers: { "on:note": {} } } });
    await saga.cancel(order.task);
  }
  async function claimSeeds() {
    const capabilities = [fleet.capability, "on:note", UNDO];
    const worker = await fleet.worker({ agent, capabilities, slots: 3, records: { strict: true } });
    const claims = [await worker.next(), await worker.next(), await worker.next()];
    worker.close();
    return Object.fromEntries(claims.map(({ task, key_seed }) => [task.capability, key_seed]));
  }

  await new Schedules(fleet).set("billing", { after_ms: 2_000 });
  await backUp();
  await causeTasks();
  const lostSeeds = await claimSeeds();
  await restore();
  await server.advanceClock(3 * HOUR_MS);
  assert.equal((await fleet.show(order.task)).status, "pending");
  await causeTasks();

  const held = () => list(server, fleet.owner, "tasks", { status: "held" });
  await until("three tasks are held", async () => (await held()).length === 3);
  assert.equal(await releaseAll(server), 3);
  assert.deepEqual(await claimSeeds(), lostSeeds);
});

test("a message and a turn that a released task sends again have the same keys", async (t) => {
  const { server, fleet, backUp, restore } = await operate(t);
  const agent = await fleet.agent({ capabilities: [fleet.capability, "remind"] });
  await server.ok("PUT", "/api/v1/agents/me", { key: agent.key, body: { handlers: { "on:note": {} } } });
  const sender = await fleet.give();

  async function sendAndClaimSeeds() {
    const worker = await fleet.worker({ agent, capabilities: [fleet.capability, "on:note", "remind"], slots: 5 });
    await worker.next();

    const seeds = [];
    for (const name of ["first", "second"]) {
      const note = { to_agent_id: agent.id, type: "note", payload: {}, dedup_key: name, sending_task_id: sender.id };
      await server.ok("POST", "/api/v1/messages", { key: agent.key, body: note });
      seeds.push((await worker.next()).key_seed);

      const turn = { capability: "remind", instruction: "tell", key: "first" };
      await fleet.ok(agent, `POST /${sender.id}/turns?conversation=${name}`, turn);
      seeds.push((await worker.next()).key_seed);
    }
    worker.close();
    return seeds;
  }

  await backUp();
  const lostSeeds = await sendAndClaimSeeds();
  assert.equal(new Set(lostSeeds).size, 4);
  await restore();
  await until("the task is held", async () => (await fleet.show(sender)).hold);
  assert.equal(await releaseAll(server), 1);
  assert.deepEqual(await sendAndClaimSeeds(), lostSeeds);
});

test("a reader starts over, even if the stream has grown past its position again", async (t) => {
  const { server, fleet, backUp, restore } = await operate(t);
  const [agent, chat, { client }] = [await fleet.agent(), new Chat(fleet), fleet];
  const responses = (method, path, body) =>
    server.request(method, `/openai/v1/responses${path}`, { token: client.key, body });
  const response = (await responses("POST", "", { model: fleet.capability, input: "Hi", background: true })).body;
  const [task] = await fleet.ok(client, "GET");
  await chat.send("kept");
  await backUp();
  await chat.send("lost");
  const { version } = await chat.ok("GET");
  await write(fleet, agent, await claimOf(fleet, agent, task), "No, ", "never ");
  await restore();
  await releaseAll(server);
  const claim = await claimOf(fleet, agent, task);
  await write(fleet, agent, claim, "Yes, ", "do ", "it");
  await fleet.ok(agent, `PUT /${task.id}/complete`, { attempt: claim.attempt });
  async function eventsFrom(position) {
    const reader = await readByFetch(server, client, task, position);
    await until("the stream ends", () => reader.ended);
    return reader.events;
  }

  await t.test("server-sent events", async () => {
    for (const position of [{ after: 2 }, ...["2", "9", "2-end", "2@1"].map((lastEventId) => ({ lastEventId }))])
      assert.equal(shown("No, never ", await eventsFrom(position)), "Yes, do it", JSON.stringify(position));
    const { id } = (await eventsFrom({ after: 0 })).find(({ data }) => data.content === "do ");
    assert.equal(shown("kept: ", await eventsFrom({ lastEventId: id })), "kept: it");
  });

  await t.test("a Phoenix channel", async () => {
    const line = await fleet.line(client, {
      mount: "/socket/agent",
      topic: `task_stream:${task.id}`,
      params: { after_seq: 2 },
    });
    await line.next("stream.done");
    assert.equal(shown("No, never ", line.heard), "Yes, do it");
  });

  await t.test("JSON", async () => {
    assert.equal(await fleet.refusal(client, `GET /${task.id}/stream?after=2`), "STREAM_RESTORED");
    const { generation } = await fleet.ok(client, `GET /${task.id}/stream?after=0`);
    const { chunks } = await fleet.ok(client, `GET /${task.id}/stream?after=2&generation=${generation}`);
    assert.equal(chunks[0].content, "it");
  });

  await t.test("OpenAI's Responses", async () => {
    assert.equal((await responses("GET", `/${response.id}?stream=true&starting_after=5`)).status, 410);
    assert.match((await responses("GET", `/${response.id}?stream=true`)).text, /Yes, do it/);
  });

  await t.test("muster task watch", async () => {
    const watch = (after) =>
      muster(["task", "watch", task.id, "--after", after, "--url", server.url, "--token", fleet.owner.token]);
    const { code, stdout, stderr } = await watch("2");
    assert.deepEqual([code, stdout], [1, ""]);
    assert.match((await watch(/--after (\S+)/.exec(stderr)[1])).stdout, /^Yes, do it/);
  });

  await t.test("a conversation's events", async () => {
    for (const message of ["new", "newer"]) await chat.send(message);
    const events = await chat.events({ lastEventId: `${version}` });
    assert.equal(await until("an event", () => events.names()[0]), "conversation.reset");
  });
});

test("a restart keeps claims, unless the store was marked as restored", async (t) => {
  const { server, fleet, markRestored } = await operate(t);
  const [agent, task] = [await fleet.agent(), await fleet.give()];
  async function renewalAfter(whileStopped) {
    const { attempt } = await claimOf(fleet, agent, task);
    await server.kill();
    await whileStopped();
    await server.startAgain();
    return fleet.refusal(agent, `POST /${task.id}/renew`, { attempt });
  }
  assert.equal(await renewalAfter(markRestored), "CLAIM_LOST");
  await releaseAll(server);
  assert.equal(await renewalAfter(() => {}), undefined);
});

test("a copied folder and a worker that is ahead of it are reported", { skip: ON_POSTGRES }, async (t) => {
  const { server } = await operate(t);
  const project = await Project.open(t, server, "typescript");
  await project.worker();
  const task = await project.submit(SCRIPT);
  const hasSteps = (count) =>
    until(`${count} steps`, async () => (await task.steps()).filter((s) => s.status === "completed").length === count);
  await hasSteps(2);

  const copy = `${server.dataDir}-copy`;
  await server.kill();
  await cp(server.dataDir, copy, { recursive: true });
  await server.startAgain();
  await openGate(project, "backup");
  await hasSteps(4);
  assert.doesNotMatch(server.logs, /mark-restored/);

  await server.kill();
  await rename(server.dataDir, `${server.dataDir}-old`);
  await rename(copy, server.dataDir);
  await server.startAgain();
  await until("the file's warning", () => /WARN.*file is a copy.*mark-restored/.test(server.logs));
  await until("the worker's warning", () => /WARN.*a worker has seen writes.*mark-restored/.test(server.logs));
});

test("a restored node holds or reports what may be repeated or missing", async (t) => {
  const OPEN_MAX = 4;
  const { server, fleet, backUp, restore } = await operate(t, [`queue.open_per_owner_max=${OPEN_MAX}`]);

  // A schedule stays due while its owner's queues are full.
  const schedules = new Schedules(fleet);
  // The count of open tasks is an estimate, which can count simultaneous submissions twice.
  const blockers = [];
  while (blockers.length < OPEN_MAX) blockers.push(await fleet.give());
  await schedules.set("billing", { after_ms: 1 });

  const recipient = await fleet.agent();
  const note = { to_agent_id: recipient.id, type: "note", payload: {} };
  const send = () => server.ok("POST", "/api/v1/messages", { key: fleet.client.key, body: note });
  const oldMessage = await send();

  const app = await App.make(server);
  await app.namespace("runs/", { history_messages: 100 });
  const publish = (data) => app.call("POST", "/channels/runs/1/publish", { data });
  await backUp();
  await publish("lost");
  await restore();
  await until("the warning", () => /WARN.*Repeat the revocations/.test(server.logs));

  await t.test("a scheduled run", async () => {
    for (const { id } of blockers) await fleet.ok(fleet.client, `POST /${id}/cancel`);
    const overdue = await until("the run", async () => (await schedules.show("billing")).runs[0]);
    await schedules.set("later", { cron: "@yearly" });
    const manual = await schedules.ok("POST", "/later/run");
    assert.equal((await fleet.show({ id: overdue.task_id })).hold.reason, "store_restored");
    assert.equal((await fleet.show({ id: manual.task_id })).hold, undefined);
  });

  await t.test("a message for a handler", async () => {
    const newMessage = await send();
    await server.ok("PUT", "/api/v1/agents/me", { key: recipient.key, body: { handlers: { "on:note": {} } } });
    assert.equal((await fleet.ok(recipient, `GET /${oldMessage.id}`)).hold.reason, "store_restored");
    assert.equal((await fleet.ok(recipient, `GET /${newMessage.id}`)).hold, undefined);
  });

  await t.test("a realtime subscriber, also after another restart", async () => {
    await server.kill();
    await server.startAgain();
    await publish("new");
    for (const [since, recovered] of [
      [1, false],
      [0, true],
    ]) {
      const peer = await app.peer(`reader-${since}`);
      t.after(() => peer.close());
      assert.equal((await peer.ask({ type: "subscribe", channel: "runs/1", since })).recovered, recovered);
    }
  });
});

test("the restore of a plain database file says that it has no analytics", { skip: ON_POSTGRES }, async (t) => {
  const server = await Server.start();
  const terminal = await Terminal.open();
  t.after(async () => {
    await server.end();
    await terminal.close();
  });

  const restore = (file, folder) => muster(["restore", file, "--data-dir", terminal.home.file(folder)]);
  const backup = terminal.home.file("backup.db");
  await muster(["backup", backup, "--data-dir", server.dataDir]);
  assert.doesNotMatch((await restore(backup, "first")).stdout, /no analytics/);
  assert.match((await restore(terminal.home.file("first/muster.db"), "second")).stdout, /contains no analytics/);
});
