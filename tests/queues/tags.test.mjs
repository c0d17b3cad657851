// Tags, the filters of task lists, and actions on all tasks that match.

import assert from "node:assert/strict";
import { describe, test } from "node:test";
import { cookieOf, list, submit } from "../harness/admin.mjs";
import { muster } from "../harness/cli.mjs";
import { act, appFor, approval, Chat, delegate, idsOf } from "../harness/conversations.mjs";
import { inBatches } from "../harness/hosted-load.mjs";
import { becomes } from "../harness/hosted-world.mjs";
import { onQueues } from "../harness/queues.mjs";
import { assertRefused } from "../harness/rest.mjs";
import { until } from "../harness/server.mjs";

const ACME = { org: "acme" };

describe("tags", () => {
  const world = onQueues();
  const listed = async (fleet, query) => idsOf(await fleet.ok(fleet.client, `GET ?${new URLSearchParams(query)}`));
  const bulk = (fleet, request) => fleet.ok(fleet.client, "POST /bulk", request);

  /** Tasks that have failed with their `input` as the error. */
  async function failed(fleet, terms) {
    const fail = (claim, line) => line.say("fail", claim, { error: claim.task.input, retry: false });
    const worker = await fleet.worker({ slots: 20, does: fail });
    const tasks = await inBatches(terms.length, async (n) => fleet.reaches(await fleet.give(terms[n]), "failed"));
    await worker.push("work.ready", { slots: 0 });
    return tasks;
  }

  test("reach the worker, children and retries, but not another owner's children", async () => {
    const [fleet, other] = [await world.fleet(), await world.fleet()];
    const [worker, foreign] = [await fleet.worker({ slots: 2 }), await other.worker()];
    const task = await fleet.give({ tags: { org: "acme", seats: 7 } });
    const claim = await worker.next();
    assert.deepEqual(claim.task.tags, { org: "acme", seats: "7" });
    await delegate(worker, claim, { tags: { part: "a" } });
    assert.deepEqual((await worker.next()).task.tags, { org: "acme", part: "a", seats: "7" });
    const child = { capability: fleet.capability, parent_task_id: task.id, tags: { org: "other" } };
    assert.equal(await fleet.refusal(worker.agent, "POST", child), "VALIDATION_ERROR");
    await act(worker, "fail", claim, { error: "x", retry: false });
    assert.deepEqual((await fleet.ok(fleet.client, `POST /${task.id}/retry`)).tags, claim.task.tags);

    const hired = await fleet.give({ capability: other.capability, provider_agent_id: foreign.agent.id, tags: ACME });
    const own = await other.ok(foreign.agent, "POST", { capability: "mine", parent_task_id: hired.id });
    assert.equal(own.tags, undefined);
  });

  test("that are reserved, too many or no texts are refused", async () => {
    const fleet = await world.fleet();
    const nine = Object.fromEntries([..."abcdefghi"].map((name) => [name, "1"]));
    for (const tags of [{ user: "ada" }, { capability: "x" }, nine, { org: null }, { "a=b": "c" }, ["a"]]) {
      const answer = await fleet.ask(fleet.client, "POST", { capability: "x", tags });
      assert.equal(answer.status, 422, JSON.stringify(tags));
      assert.match(answer.text, /tags/);
    }
  });

  test("of an end user come from their token and their app alone", async () => {
    const fleet = await world.fleet();
    const app = await appFor(fleet, { task: { tags: { app: "shop" } } });
    const chat = new Chat(fleet, "chat", app.user("ada", { tags: ACME }));
    assert.ok((await chat.trySend("Hi", { tags: { org: "rich" } })).status >= 400);
    const turn = await chat.send("Hi");
    assert.deepEqual((await fleet.show(turn)).tags, { app: "shop", org: "acme" });
    assert.deepEqual(await listed(fleet, { tags: "org=acme, user=ada" }), [turn.id]);
    assert.equal((await new Chat(fleet, "chat", app.user("bob", { tags: { org: null } })).trySend("Hi")).status, 401);
  });

  test("filter lists together with status, error and time", async () => {
    const fleet = await world.fleet();
    const odd = { org: 'Müller & Söhne, "Inc." %_' };
    const [timeout, declined] = await failed(fleet, [
      { tags: ACME, input: { type: "Timeout", details: { step: "fetch" } } },
      { tags: odd, input: { type: "Declined", details: { cause: { type: "Timeout" } } } },
    ]);
    await world.advance(7_200_000);
    const open = await fleet.give({ tags: ACME });
    for (const [query, tasks] of [
      [{ tags: "org=acme" }, [open, timeout]],
      [{ tags: JSON.stringify(odd) }, [declined]],
      [{ tags: "org=acme", status: "failed" }, [timeout]],
      [{ tags: "org=acm" }, []],
      [{ error_type: "Declined" }, [declined]],
      [{ error_type: "Timeout" }, [timeout]],
      [{ failed_step: "fetch" }, [timeout]],
      [{ created_after: "1h" }, [open]],
      [{ created_before: "1h", tags: "org=acme" }, [timeout]],
    ]) {
      assert.deepEqual(await listed(fleet, query), idsOf(tasks), JSON.stringify(query));
      assert.deepEqual(idsOf(await list(world.server, fleet.owner, "tasks", query)), idsOf(tasks));
    }
    assert.deepEqual(await listed(await world.fleet(), { tags: "org=acme" }), []);
    const wrong = await fleet.ask(fleet.client, "GET ?created_after=yesterday");
    assertRefused(wrong, 422, "VALIDATION_ERROR", { field: "created_after" });
  });

  test("select the tasks of a retry, which counts first, goes by pages and repeats nothing", async () => {
    const [fleet, stranger] = [await world.fleet(), await world.fleet()];
    const terms = { tags: ACME, input: { type: "Timeout" } };
    await failed(fleet, [...Array(103).fill(terms), { ...terms, input: { type: "Declined" } }]);
    await failed(stranger, [terms]);
    const request = { action: "retry", tags: ACME, error_type: "Timeout" };
    assert.deepEqual(await bulk(fleet, { ...request, dry_run: true }), {
      matching: 103,
      done: 0,
      refused: [],
      cursor: null,
    });
    const [first] = await Promise.all([bulk(fleet, request), bulk(fleet, request)]);
    await bulk(fleet, { ...request, cursor: first.cursor });
    assert.equal((await bulk(fleet, request)).matching, 0);
    const open = { action: "cancel", tags: ACME, dry_run: true };
    assert.deepEqual([(await bulk(fleet, open)).matching, (await bulk(stranger, open)).matching], [103, 0]);
  });

  test("select the tasks to answer and to cancel", async () => {
    const fleet = await world.fleet();
    const ask = (claim, line) => line.say("release", claim, { questions: [approval(claim.task.input)] });
    await fleet.worker({
      does: (claim, line) => (claim.attempt === 1 ? ask(claim, line) : line.say("complete", claim)),
    });
    const refund = await fleet.give({ tags: ACME, input: "refund" });
    const [mail, foreign] = [await fleet.give({ tags: ACME, input: "mail" }), await fleet.give({ input: "refund" })];
    await becomes(async () => (await list(world.server, fleet.owner, "tasks", { status: "parked" })).length, 3);
    const answer = { action: "answer", tags: ACME, question: "refund" };
    const { refused } = await bulk(fleet, { ...answer, value: "maybe" });
    assert.deepEqual(
      refused.map(({ task_id, code }) => [task_id, code]),
      [[refund.id, "invalid_payload"]],
    );
    assert.equal((await bulk(fleet, { ...answer, value: true })).done, 1);
    await fleet.reaches(refund, "completed");
    const denial = { answers: [{ question: "refund", value: "no" }] };
    await world.server.ok("POST", `/api/v1/admin/tasks/${foreign.id}/answers`, {
      token: world.server.adminToken,
      body: denial,
    });
    for (const [{ id }, value] of [
      [refund, true],
      [foreign, false],
    ]) {
      const isAudit = (line) => line.includes("administrative change") && line.includes(id);
      const line = await until("the audit line", () => world.server.logs.split("\n").slice(0, -1).find(isAudit));
      assert.deepEqual(JSON.parse(JSON.parse(line).details), { answers: [{ question: "refund", value }] });
    }
    for (const unsafe of [{}, { tag: ACME }, { tags: "" }])
      assert.equal(
        await fleet.refusal(fleet.client, "POST /bulk", { action: "cancel", ...unsafe }),
        "VALIDATION_ERROR",
      );
    assert.equal((await bulk(fleet, { action: "cancel", tags: ACME })).done, 1);
    assert.deepEqual(await listed(fleet, { status: "cancelled" }), [mail.id]);
    assert.notEqual((await fleet.show(foreign)).status, "cancelled");
  });

  test("are used by the commands and the console, which group failures", async () => {
    const [fleet, { server }] = [await world.fleet(), world];
    const error = (type, org) => ({ tags: { org }, input: { type, details: { step: "pay" }, message: "<b>no</b>" } });
    await failed(fleet, [error("Timeout", "a"), error("Timeout", "<i>b"), error("Declined", "a")]);
    const groups = await list(server, fleet.owner, "failures");
    assert.deepEqual(
      groups.map(({ count, error_type, failed_step }) => [count, error_type, failed_step]),
      [
        [2, "Timeout", "pay"],
        [1, "Declined", "pay"],
      ],
    );
    const env = { MUSTER_URL: server.url, MUSTER_ADMIN_TOKEN: fleet.owner.token };
    const run = async (line) => (await muster(line.split(" "), { env })).stdout;
    assert.match(await run("failures"), /2 +skill-\d+ +Timeout +pay/);
    assert.equal(JSON.parse(await run("tasks --tag org=a --since 1h --json")).length, 2);
    assert.equal(await run("bulk retry --error Declined"), "Tasks to retry: 1\n");
    assert.equal(await run("bulk retry --error Declined --yes"), "Tasks to retry: 1\nDone: 1 of 1\n");

    const headers = { cookie: await cookieOf(server, fleet.owner.token), origin: server.url };
    const page = async (path) => (await server.request("GET", `/console/${path}`, { headers })).text;
    for (const path of ["failures", "tasks"]) assert.doesNotMatch(await page(path), /<b>no|<i>b/);
    const [, link] = /href="\/console\/(bulk\?[^"]*)"/.exec(await page("failures"));
    const fields = new URLSearchParams(link.replaceAll("&amp;", "&").slice(5));
    assert.match(await page(`bulk?${fields}`), /matches 2 tasks to retry/);
    assert.match(
      await page("bulk?action=cancel&status=held&tags=org%3Da"),
      /could affect more tasks than the list showed/,
    );
    assert.match(await (await submit(server, "bulk", fields, headers)).text(), /Tasks processed: 2\. No tasks remain/);
    assert.deepEqual(await list(server, fleet.owner, "failures"), []);
  });
});
