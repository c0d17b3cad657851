// Deferred cleanups, as a worker without a library uses them.

import assert from "node:assert/strict";
import { describe, test } from "node:test";
import { Chat, act, delegate } from "../harness/conversations.mjs";
import { onQueues } from "../harness/queues.mjs";
import { credentialOf } from "../harness/rest.mjs";
import { commit, record } from "../harness/step-records.mjs";

const RELEASE = "release";
const keyOf = (step) => record(1, step).key;
const warningsOf = async (fleet, task) => ((await fleet.show(task)).warnings ?? []).map(({ code }) => code);

describe("cleanups", () => {
  const world = onQueues(["queue.open_per_owner_max=3"]);

  /** One agent with a socket for the fleet's tasks, and one for their cleanups. */
  async function setUp(agentOptions, cleanerOptions) {
    const fleet = await world.fleet();
    const agent = await fleet.agent({ capabilities: [fleet.capability, RELEASE], ...agentOptions });
    const worker = await fleet.worker({ agent, capabilities: [fleet.capability], records: {}, slots: 2 });
    const cleaner = await fleet.worker({ agent, capabilities: [RELEASE], slots: 5, min_price: "1", ...cleanerOptions });
    const post = (path, { task, attempt }, step, body) =>
      fleet.ask(agent, `POST /${task.id}/${path}`, { attempt, step: keyOf(step), ...body });
    const tryDefer = (claim, step, more) =>
      post("cleanups", claim, step, { capability: RELEASE, input: step, ...more });
    const list = async ({ id }) => (await fleet.ok(fleet.client, `GET /${id}/cleanups`)).cleanups;
    return {
      fleet,
      agent,
      worker,
      cleaner,
      tryDefer,
      list,
      statuses: async (task) => (await list(task)).map(({ status }) => status),
      withdraw: (claim, step, id) => post("cleanups/withdraw", claim, step, { id }),
      claimed: (terms) => fleet.give(terms).then(() => worker.next()),
      async defer(...request) {
        const answer = await tryDefer(...request);
        assert.equal(answer.status, 200, answer.text);
        return answer.data.id;
      },
      async cleanUp() {
        const claim = await cleaner.next();
        await act(cleaner, "complete", claim);
        return claim.task;
      },
    };
  }

  test("they run once each and in reverse order, even if one fails", async () => {
    const { fleet, agent, worker, cleaner, claimed, defer, withdraw, list, statuses, cleanUp } = await setUp();
    const claim = await claimed();
    const first = await defer(claim, "first");
    await defer(claim, "refund", { when: "unsuccessful" });
    await withdraw(claim, "undo", await defer(claim, "withdrawn"));
    await withdraw(claim, "undo last", await defer(claim, "last"));
    await defer(claim, "last");
    assert.equal(await defer(claim, "first"), first);
    assert.deepEqual(await statuses(claim.task), ["pending", "pending", "withdrawn", "pending"]);
    await act(worker, "complete", claim, { output: 7 });
    await act(worker, "complete", claim, { output: 7 });
    assert.deepEqual(await statuses(claim.task), ["submitted", "skipped", "withdrawn", "submitted"]);

    const last = await cleaner.next();
    assert.equal(last.task.input, "last");
    assert.deepEqual(last.task.outcome, { task_id: claim.task.id, status: "completed", output: 7, error: null });
    const [{ task_id: held }] = await list(claim.task);
    assert.equal(await fleet.refusal(agent, `POST /${held}/claim`), "TASK_TAKEN");
    await act(cleaner, "fail", last, { error: "busy", retry: false });
    assert.equal((await cleanUp()).id, held);
    await fleet.ok(agent, `POST /${last.task.id}/retry`);
    assert.deepEqual((await cleanUp()).outcome, last.task.outcome);
  });

  test("they run when a parked task misses its deadline, and when a child is cancelled with its parent", async () => {
    const { worker, claimed, defer, cleanUp } = await setUp();
    const parent = await claimed({ deadline_ms: 120_000 });
    await delegate(worker, parent);
    const child = await worker.next();
    await defer(parent, "parent", { when: "unsuccessful" });
    await defer(child, "child", { when: "unsuccessful" });
    await act(worker, "release", parent, { tasks: [child.task.id] });
    await world.advance(120_000);
    const outcomes = Object.fromEntries([await cleanUp(), await cleanUp()].map((task) => [task.input, task.outcome]));
    assert.deepEqual([outcomes.parent.error.type, outcomes.child.status], ["deadline_exceeded", "cancelled"]);
  });

  test("after a conversation is deleted or an end user is erased, they get only their input and the status", async () => {
    const { fleet, worker, defer, cleanUp } = await setUp();
    const chat = new Chat(fleet);
    const eraseUser = () =>
      fleet.node.request("DELETE", "/api/v1/external-clients/visitor", credentialOf(fleet.client));
    for (const [terms, erase] of [
      [{}, () => chat.ask("DELETE")],
      [{ external_client: "visitor" }, eraseUser],
    ]) {
      const turn = await chat.send("secret", terms);
      const claim = await worker.next();
      await defer(claim, "a");
      await defer(claim, "b");
      await act(worker, "release", claim, { questions: [{ id: "q", kind: "input" }] });
      const erased = await erase();
      assert.ok(erased.status < 300, erased.text);
      for (const expected of ["b", "a"]) {
        const { input, outcome, external_client } = await cleanUp();
        assert.deepEqual([input, external_client], [expected, null]);
        assert.deepEqual(outcome, { task_id: turn.id, status: "cancelled", output: null, error: null });
      }
    }
  });

  test("no rule, quota or bulk cancellation stops them", async () => {
    const { fleet, claimed, defer, cleanUp } = await setUp();
    const claim = await claimed();
    for (const step of "abcde") await defer(claim, step);
    const rule = await fleet.node.request("PUT", "/api/v1/rules/pause", {
      ...credentialOf(fleet.owner),
      body: { running: 0 },
    });
    assert.ok(rule.status < 300, rule.text);
    const cancel = (more) => fleet.ok(fleet.owner, "POST /bulk", { action: "cancel", ...more });
    assert.deepEqual(
      [(await cancel({ status: "in_progress" })).done, (await cancel({ status: "pending" })).done],
      [1, 0],
    );
    for (const step of "edcb") assert.equal((await cleanUp()).input, step);
    assert.equal((await cancel({ capability: RELEASE })).done, 1);
  });

  test("a withdrawn child that had one does not repeat its finished steps", async () => {
    const { fleet, agent, worker, claimed, defer, cleanUp } = await setUp();
    const parent = await claimed();
    const { id } = await delegate(worker, parent);
    const child = await worker.next();
    await defer(child, "reserve");
    await commit(worker, child, [record(1, "reserve")]);
    const withdrawn = record(1, "child", { kind: "call", status: "withdrawn", child: id });
    await act(worker, "renew", parent, { records: [withdrawn] });
    await cleanUp();

    const children = [{ task: { capability: fleet.capability, key: "again" }, record: 1 }];
    const [{ refusal }] = await fleet.ok(agent, `POST /${parent.task.id}/children`, { children });
    assert.match(refusal.message, /has already run a cleanup.*`from`/);
  });

  test("a retry needs `from`, and keeps the cleanups and withdrawals whose steps it keeps", async () => {
    const { fleet, worker, claimed, defer, withdraw, statuses, cleanUp } = await setUp();
    const claim = await claimed();
    await defer(claim, "a");
    await withdraw(claim, "undo b", await defer(claim, "b"));
    await withdraw(claim, "undo c", await defer(claim, "c"));
    await defer(claim, "d");
    await commit(
      worker,
      claim,
      ["a", "b", "undo b", "c", "work", "undo c", "d"].map((name, n) => record(n + 1, name)),
    );
    await act(worker, "fail", claim, { error: "broken", retry: false });
    assert.deepEqual([(await cleanUp()).input, (await cleanUp()).input], ["d", "a"]);
    assert.match((await fleet.ask(fleet.client, `POST /${claim.task.id}/retry`)).text, /the cleanup 'release'/);

    const retry = await fleet.ok(fleet.client, `POST /${claim.task.id}/retry`, { from: "work" });
    assert.deepEqual(await statuses(retry), ["pending", "withdrawn", "pending"]);
    assert.deepEqual(await warningsOf(fleet, retry), ["cleanup_repeated"]);
    await act(worker, "complete", await worker.next());
    assert.deepEqual([(await cleanUp()).input, (await cleanUp()).input], ["c", "a"]);
  });

  test("a later worker of another owner can neither withdraw nor delay a cleanup, which does not see its output", async () => {
    const { fleet, worker, cleaner, claimed, defer } = await setUp({ owner: await world.server.user() });
    const claim = await claimed({ audience: "anybody" });
    const id = await defer(claim, "stranger");
    await act(worker, "release", claim);
    const own = await fleet.worker();
    const second = await own.next();
    await fleet.ok(own.agent, `POST /${claim.task.id}/cleanups`, { attempt: 2, step: "own", capability: "unserved" });
    await fleet.ok(own.agent, `POST /${claim.task.id}/cleanups/withdraw`, { attempt: 2, step: "undo", id });
    await act(own, "complete", second, { output: "secret" });
    const { outcome } = (await cleaner.next()).task;
    assert.deepEqual([outcome.status, outcome.output], ["completed", null]);
  });

  test("an agent without an owner cleans up after a task that it works on without a claim", async () => {
    const fleet = await world.fleet();
    const agent = await fleet.agent({ owner: undefined });
    const { id } = await fleet.give({ provider_agent_id: agent.id });
    assert.equal(
      await fleet.refusal(agent, `POST /${id}/cleanups`, { step: "a", capability: "other" }),
      "VALIDATION_ERROR",
    );
    await fleet.ok(agent, `POST /${id}/cleanups`, { step: "a", capability: fleet.capability });
    await fleet.ok(agent, `PUT /${id}/complete`, { output: 7 });
    const pool = await fleet.worker({ agent });
    const claim = await pool.next();
    assert.equal(claim.task.outcome.output, 7);
    await act(pool, "complete", claim);
  });

  test("an erasure names the unfinished cleanups of its own tasks", async () => {
    const { fleet, worker, cleaner, claimed, defer, cleanUp } = await setUp();
    const erase = (path) => fleet.node.ok("DELETE", `/api/v1/${path}`, credentialOf(fleet.client));

    const ended = await claimed();
    await defer(ended, "fails");
    await defer(ended, "completes");
    await act(worker, "complete", ended);
    await cleanUp();
    const failed = await cleaner.next();
    await act(cleaner, "fail", failed, { error: "busy", retry: false });
    assert.deepEqual((await erase(`tasks/${ended.task.id}`)).remaining_cleanups, [failed.task.id]);

    // This cleanup is submitted only when the erasure cancels the turn.
    await new Chat(fleet).send("secret", { external_client: "visitor" });
    const parked = await worker.next();
    await defer(parked, "waits");
    await act(worker, "release", parked, { questions: [{ id: "q", kind: "input" }] });
    const { remaining_cleanups } = await erase("external-clients/visitor");
    assert.deepEqual(remaining_cleanups, [(await cleanUp()).id]);

    // A repeated request cannot tell which tasks the first one has erased.
    assert.deepEqual((await erase("external-clients/visitor")).remaining_cleanups, [failed.task.id]);
  });

  test("an agent or its user cannot be erased until the agent's cleanups have ended", async () => {
    const { fleet, agent, worker, claimed, defer, list, cleanUp } = await setUp();
    const erase = (path) => fleet.node.request("DELETE", `/api/v1/${path}`, { token: fleet.node.adminToken });
    async function assertBlockedBy(id) {
      for (const path of [`agents/${agent.id}`, `admin/users/${fleet.owner.id}`]) {
        const { error } = await erase(path);
        assert.deepEqual([error.code, error.details.open_tasks], ["ERASURE_BLOCKED", [id]]);
      }
    }

    const claim = await claimed();
    await defer(claim, "a");
    await assertBlockedBy(claim.task.id);
    await act(worker, "complete", claim);
    await assertBlockedBy((await list(claim.task))[0].task_id);
    await cleanUp();
    assert.equal((await erase(`agents/${agent.id}`)).status, 200);
    assert.deepEqual(await warningsOf(fleet, claim.task), []);
  });

  test("another agent of the owner runs the cleanups of a banned agent", async () => {
    const { fleet, agent, worker, claimed, defer } = await setUp();
    const [ended, parked] = [await claimed(), await claimed()];
    await defer(ended, "before", { capability: "spare" });
    await defer(parked, "after", { capability: "spare" });
    await act(worker, "complete", ended);
    await act(worker, "release", parked, { sleep_ms: 3_600_000 });
    await fleet.node.setStatus(agent, "banned");
    await fleet.ok(fleet.client, `POST /${parked.task.id}/cancel`, {});

    const sibling = await fleet.agent({ capabilities: ["spare"] });
    const spare = await fleet.worker({ agent: sibling, capabilities: ["spare"], slots: 2 });
    await world.advance(31_000);
    const inputs = [(await spare.next()).task.input, (await spare.next()).task.input];
    assert.deepEqual(inputs.sort(), ["after", "before"]);
    for (const { task } of [ended, parked]) assert.deepEqual(await warningsOf(fleet, task), []);
  });

  test("a cleanup without a worker says so, and cancelling it warns the task and lets the next one run", async () => {
    const { fleet, worker, claimed, defer, list, cleanUp } = await setUp();
    const claim = await claimed();
    await defer(claim, "a");
    await defer(claim, "b", { capability: "unserved" });
    await act(worker, "complete", claim);
    const unserved = (await list(claim.task))[1].task_id;
    await world.advance(10_000);
    const shown = await fleet.ok(worker.agent, `GET /${unserved}`);
    assert.equal(shown.warnings[0].code, "no_worker");

    await fleet.ok(worker.agent, `POST /${unserved}/cancel`, {});
    assert.equal((await cleanUp()).input, "a");
    assert.deepEqual(await warningsOf(fleet, claim.task), ["cleanup_skipped"]);
  });

  test("the cleanup after a cancelled one waits for those further ahead, and for the cancelled one to stop", async () => {
    const reporting = { records: { reports_stops: true } };
    const { fleet, agent, worker, cleaner, claimed, defer, list } = await setUp({}, reporting);
    const claim = await claimed();
    for (const step of ["last", "middle", "first"]) await defer(claim, step);
    await act(worker, "complete", claim);
    const [last, middle, first] = (await list(claim.task)).map(({ task_id }) => task_id);
    const running = await cleaner.next();
    async function assertLastWaits() {
      await world.advance(5_000);
      assert.notEqual(await fleet.refusal(agent, `POST /${last}/claim`), undefined);
      assert.equal((await fleet.ok(agent, `GET /${last}`)).status, "pending");
    }

    await fleet.ok(agent, `POST /${middle}/cancel`, {});
    await assertLastWaits();
    await fleet.ok(agent, `POST /${first}/cancel`, {});
    await assertLastWaits();
    await fleet.ok(agent, `POST /${first}/stopped`, { attempt: running.attempt });
    await world.advance(30_000);
    assert.equal((await cleaner.next()).task.id, last);
  });

  test("late attempts, nested cleanups and oversized ones are refused", async () => {
    const { worker, cleaner, claimed, defer, tryDefer, withdraw } = await setUp();
    const late = await claimed();
    const id = await defer(late, "a");
    await act(worker, "release", late, { sleep_ms: 0 });
    const claim = await worker.next();
    assert.equal((await tryDefer(late, "b")).error.code, "CLAIM_LOST");
    assert.equal((await withdraw(late, "undo", id)).error.code, "CLAIM_LOST");
    assert.match((await withdraw(claim, "undo", "abc")).text, /one of this task's cleanups/);
    assert.match((await tryDefer(claim, "b", { input: "x".repeat(66_000) })).text, /at most 65536 bytes/);
    const input = "x".repeat(65_000);
    await Promise.all(Array.from({ length: 64 }, (_, n) => defer(claim, `s${n}`, { input, when: "unsuccessful" })));
    assert.equal((await tryDefer(claim, "b", { input })).error.code, "LIMIT_REACHED");
    await act(worker, "complete", claim);
    assert.equal((await tryDefer(claim, "b")).error.code, "TASK_NOT_ACTIVE");
    assert.match((await tryDefer(await cleaner.next(), "b")).text, /cannot register another cleanup/);
  });
});
