// Held tasks, for one node and for a cluster. A case gets a fleet, and `far`, the request options for another node.

import assert from "node:assert/strict";
import { randomUUID } from "node:crypto";
import { list } from "../../harness/admin.mjs";
import { act, appFor, Chat } from "../../harness/conversations.mjs";
import { claimAs, holdClaimed, holdNext, MISMATCH, STEP } from "../../harness/holds.mjs";
import { inBatches } from "../../harness/hosted-load.mjs";
import { until } from "../../harness/server.mjs";
import { sized } from "../../harness/size.mjs";
import { record } from "../../harness/step-records.mjs";
import { metric } from "../../harness/streams.mjs";

const HELD_TASKS = sized(100, 10_000);
const OTHER_TASKS = sized(20, 1_000);
const LOAD_MS = sized(60_000, 1_200_000);

const alertsOf = async (fleet, node) =>
  (await list(node, fleet.owner, "alerts")).filter(({ type }) => type === "held_tasks");

/** Returns a request for each protocol endpoint, with and without streaming. */
function endpointRequests(target) {
  const rpc = (method, params) => ({ jsonrpc: "2.0", id: 1, method, params });
  const a2aParams = () => ({ message: { messageId: randomUUID(), role: "ROLE_USER", parts: [{ text: "hi" }] } });
  const messages = [{ id: "m", role: "user", content: "hi" }];
  return [
    ...[false, true].flatMap((stream) => [
      ["/openai/v1/chat/completions", { model: target, messages, stream }],
      ["/openai/v1/responses", { model: target, input: "hi", stream }],
    ]),
    [`/ai-sdk/${target}`, { id: "ui", messages: [{ id: "m", role: "user", parts: [{ type: "text", text: "hi" }] }] }],
    [`/ag-ui/${target}`, { threadId: "ag", runId: "r", messages }],
    [`/a2a/${target}`, rpc("SendMessage", a2aParams())],
    [`/a2a/${target}`, rpc("SendStreamingMessage", a2aParams())],
    [`/mcp/tools/${target}`, rpc("tools/call", { name: target, arguments: { text: "hi" } })],
  ];
}

export const HOLD_CASES = {
  async "a held task is listed, raises an alert, and goes to the next process that has not tried it"(fleet, far) {
    const [agent, task] = [await fleet.agent(), await fleet.give({ tries_max: 1 })];
    await holdNext(fleet, agent, far);
    const { status, tries, hold } = await fleet.show(task);
    const cause = { reason: "replay_diverged", step: STEP, message: MISMATCH.message };
    assert.deepEqual([status, tries, hold], ["pending", 0, { since: hold.since, ...cause }]);

    const [row, ...others] = await list(far.at, fleet.owner, "tasks", { status: "held" });
    assert.deepEqual([row.id, row.hold, others], [task.id, hold, []]);
    assert.deepEqual(await list(far.at, fleet.owner, "tasks", { status: "waiting" }), []);
    const events = async () => (await fleet.ok(fleet.client, `GET /${task.id}/timeline`)).map(({ event }) => event);
    await until("the timeline shows the hold", async () => (await events()).includes("task_held"));
    const { message } = await until("the alert", async () => (await alertsOf(fleet, fleet.node))[0]);
    assert.match(message, new RegExp(`${fleet.capability}.*${STEP}.*replay_diverged`));

    for (const process_id of ["new", undefined])
      assert.deepEqual(await fleet.ok(agent, "POST /claim", { records: {}, process_id }), []);
    const rolledBack = await fleet.worker({ agent, records: {}, process_id: "rolled back", ...far });
    await act(rolledBack, "complete", await rolledBack.next());
    await until("the alert has cleared", async () => (await alertsOf(fleet, fleet.node)).length === 0);
  },

  async "a connected worker gets a task as soon as another process has failed to match it"(fleet, far) {
    const [agent, task] = [await fleet.agent(), await fleet.give()];
    const { attempt } = await claimAs(fleet, agent, "old");
    await fleet.ok(agent, `POST /${task.id}/release`, { attempt, records: [record(1, STEP)], sleep_ms: 0 });
    const replay = await claimAs(fleet, agent, "new");
    const idle = await fleet.worker({ agent, records: {}, process_id: "old", ...far });
    await fleet.ok(agent, `PUT /${task.id}/fail`, { attempt: replay.attempt, error: MISMATCH, diverged: true });
    assert.equal((await idle.next()).task.id, task.id);
  },

  async "a release lets the same process try again, for one task and in bulk"(fleet, far) {
    const [agent, task] = [await fleet.agent(), await fleet.give()];
    const releaseOne = ({ token }) => far.at.request("POST", `/api/v1/admin/tasks/${task.id}/release`, { token });
    const releaseAll = async () => (await fleet.ok(fleet.owner, "POST /bulk", { action: "release" })).done;
    await holdNext(fleet, agent);
    await fleet.give({ delay_ms: 600_000 });
    assert.equal((await releaseOne(await fleet.node.user())).status, 404);
    assert.equal((await releaseOne(fleet.owner)).status, 200);
    assert.equal((await releaseOne(fleet.owner)).error.code, "TASK_NOT_ACTIVE");

    const { attempt } = await claimAs(fleet, agent, "new");
    await fleet.ok(agent, `PUT /${task.id}/fail`, { attempt, error: MISMATCH, diverged: true });
    assert.deepEqual([await releaseAll(), await releaseAll()], [1, 0]);
    assert.equal((await claimAs(fleet, agent, "new")).task.id, task.id);
  },

  async "a retry of a held task needs a step, and then cancels the task and has new keys"(fleet, far) {
    const [agent, task] = [await fleet.agent(), await fleet.give()];
    const first = await claimAs(fleet, agent, "old");
    await holdClaimed(fleet, agent, first);
    const retry = (from) => fleet.ask(fleet.client, `POST /${task.id}/retry`, { from }, far);
    assert.match((await retry()).text, /the task is held.*set `from`/);
    assert.equal((await retry("no such step")).status, 422);
    assert.ok((await fleet.show(task)).hold);

    const { data } = await retry(STEP);
    const { status, hold } = await fleet.show(task);
    assert.deepEqual([status, hold], ["cancelled", undefined]);
    const second = await claimAs(fleet, agent, "old");
    assert.equal(second.task.id, data.id);
    assert.notEqual(second.key_seed, first.key_seed);

    // The retry can be held and retried in the same way.
    await holdClaimed(fleet, agent, second);
    assert.ok((await fleet.show(data)).hold);
    assert.equal((await fleet.ok(fleet.client, `POST /${data.id}/retry`, { from: STEP }, far)).retry_of, data.id);
  },

  async "an end user learns only that a turn is held, and a new message supersedes it"(fleet, far) {
    const [agent, user] = [await fleet.agent(), (await appFor(fleet)).user("ada")];
    const chat = new Chat(fleet, "chat", user);
    const turn = await chat.send("first");
    const events = await chat.events(far);
    await holdNext(fleet, agent);
    await until("the chat is told", () => events.events.some(({ data }) => data.is_held));

    const turns = await chat.turns();
    assert.equal(turns[0].is_held, true);
    assert.doesNotMatch(JSON.stringify([turns, events.events]), /secret|diverged/);

    const next = await chat.send("second", {}, far);
    assert.equal((await fleet.reaches(turn, "cancelled")).error.type, "superseded");
    assert.equal((await claimAs(fleet, agent, "new")).task.id, next.id);
  },

  async "every protocol endpoint ends its response with an error"(fleet, far) {
    const agent = await fleet.agent();
    const headers = { accept: "application/json, text/event-stream", "mcp-protocol-version": "2025-11-25" };
    for (const [path, body] of endpointRequests(fleet.capability)) {
      const response = far.at.request("POST", path, { token: fleet.client.key, body, headers });
      const task = await holdNext(fleet, agent);
      const { text } = await response;
      assert.match(text, new RegExp(`${task.id} is held`), path);
      assert.doesNotMatch(text, /secret|diverged/, path);
      assert.equal((await fleet.ok(fleet.client, `POST /${task.id}/cancel`)).status, "cancelled", path);
    }
  },

  async "a process keeps a parked task until that ends or moves"(fleet, far) {
    const agent = await fleet.agent();
    const connect = (process_id, more) => fleet.worker({ agent, records: {}, process_id, ...more });
    const keeper = await connect("keeper");
    const task = await fleet.give();
    const park = (claim, name) =>
      act(keeper, "release", claim, { records: [record(1, STEP)], events: { [name]: 0 }, keep: true });
    await park(await keeper.next(), "first");

    await connect("other", far);
    await fleet.ok(fleet.client, `POST /${task.id}/events`, { name: "first" }, far);
    const claim = await keeper.next();
    assert.equal(claim.is_kept, true);
    await park(claim, "second");

    const dropped = async (process_id) => (await connect(process_id, { keeping: [task.id], ...far })).ready.dropped;
    assert.deepEqual([await dropped("keeper"), await dropped("other")], [[], [task.id]]);
    await fleet.ok(fleet.client, `POST /${task.id}/cancel`, {}, far);
    assert.equal((await keeper.next("task.revoked")).task_id, task.id);
  },

  async [`${HELD_TASKS} held tasks are claimed once by each process, and do not delay other tasks`](fleet, far, t) {
    const agent = await fleet.agent();
    const connect = (process_id, does, more) =>
      fleet.worker({ agent, records: {}, slots: 50, keeps: false, process_id, does, ...more });
    const counts = { parked: 0, held: 0, completed: 0 };
    const counting = (name, event, more) => (claim, line) =>
      act(line, event, claim, more).then(() => (counts[name] += 1));
    const reaches = (name, count) => until(`${count} are ${name}`, () => counts[name] >= count, LOAD_MS);

    const park = counting("parked", "release", { records: [record(1, STEP)], events: { go: 0 } });
    const old = await connect("old", park);
    const tasks = await inBatches(HELD_TASKS, () => fleet.give());
    await reaches("parked", HELD_TASKS);
    old.close();

    const hold = counting("held", "fail", { error: MISMATCH, diverged: true });
    const complete = counting("completed", "complete");
    await connect("new", (claim, line) => (claim.attempt > 1 ? hold : complete)(claim, line), far);
    async function timeOtherTasks() {
      const [start, count] = [performance.now(), counts.completed + OTHER_TASKS];
      await inBatches(OTHER_TASKS, () => fleet.give());
      await reaches("completed", count);
      return Math.round(performance.now() - start);
    }

    const before = await timeOtherTasks();
    await inBatches(HELD_TASKS, (n) => fleet.ok(fleet.client, `POST /${tasks[n].id}/events`, { name: "go" }));
    await reaches("held", HELD_TASKS);
    const after = await timeOtherTasks();
    t.diagnostic(`${OTHER_TASKS} tasks took ${before} ms before the holds, and ${after} ms beside them`);
    assert.ok(after < 3 * before + 5_000);
    assert.equal(counts.held, HELD_TASKS);
    assert.ok((await metric(far.at, 'muster_work_events_total{event="held"}')) >= HELD_TASKS);

    await connect("rolled back", complete);
    await reaches("completed", HELD_TASKS + 2 * OTHER_TASKS);
  },
};
