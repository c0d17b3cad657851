// Usage, rates and budgets, as a worker without a library meets them.

import assert from "node:assert/strict";
import { describe, test } from "node:test";
import { cookieOf } from "../harness/admin.mjs";
import { muster } from "../harness/cli.mjs";
import { act, answers, appFor, Chat, DAY_MS, delegate } from "../harness/conversations.mjs";
import { becomes } from "../harness/hosted-world.mjs";
import { onQueues } from "../harness/queues.mjs";
import { credentialOf } from "../harness/rest.mjs";
import { Rules } from "../harness/rules.mjs";
import { idIn, query, urlOf } from "../harness/stored.mjs";

const GO = { wait_ms: 0, is_spent: false };
const SPENT = { wait_ms: 0, is_spent: true };
let reports = 0;

describe("usage", () => {
  const world = onQueues(["alerts.every_ms=100"]);
  async function working(fleet) {
    fleet ??= await world.fleet();
    const worker = await fleet.worker({ slots: 9, records: {} });
    const send = ({ task }, body) =>
      fleet.ask(worker.agent, `POST /${task.id}/usage`, { id: `${(reports += 1)}`, ...body });
    return {
      fleet,
      worker,
      rules: new Rules(fleet),
      claimed: (terms) => fleet.give(terms).then(() => worker.next()),
      use: async (claim, amounts, more) => (await send(claim, { amounts, ...more })).data,
      acquire: (claim, amounts, more) =>
        send(claim, { amounts, acquire: true, ...more }).then(({ data, error }) => data ?? error.code),
      sleep: (claim, { wait_ms }) => act(worker, "release", claim, { wake_at_first: true, sleep_ms: wait_ms }),
      usage: ({ task }) => fleet.ok(fleet.client, `GET /${task.id}/usage`),
    };
  }
  const sums = (who, params) =>
    world.server.ok("GET", `/api/v1/usage?${new URLSearchParams(params)}`, credentialOf(who));

  test("is counted once for each report, also after the task's end, and only from its workers", async () => {
    const { fleet, worker, claimed, use, acquire, usage } = await working();
    const claim = await claimed();
    for (const id of "aab") assert.deepEqual(await use(claim, { cost: 1.25e-5, tokens: 10 }, { id, step: "ask" }), GO);
    await delegate(worker, claim);
    await use(await worker.next(), { tokens: 1 });
    await fleet.ok(fleet.client, `POST /${claim.task.id}/cancel`);
    await use(claim, { tokens: 100 });
    assert.equal(await acquire(claim, { tokens: 1 }), "TASK_NOT_ACTIVE");
    assert.deepEqual(await usage(claim), {
      own: { cost: "0.000026", tokens: "120" },
      tree: { cost: "0.000026", tokens: "121" },
      steps: { ask: { cost: "0.000026", tokens: "20" } },
      budget: null,
    });
    const refusal = (who, amounts) => fleet.refusal(who, `POST /${claim.task.id}/usage`, { id: "x", amounts });
    assert.deepEqual(
      [await refusal(fleet.client, {}), await refusal(await fleet.agent(), {})],
      ["FORBIDDEN", "NOT_FOUND"],
    );
    for (const amounts of [{ cost: -1 }, { tasks: 1 }, { "a b": 1 }, { cost: 1e30 }])
      assert.equal(await refusal(worker.agent, amounts), "VALIDATION_ERROR");
  });

  test("is added up by tag and time for its owner alone, also by the commands and the console", async () => {
    const [{ fleet, claimed, use }, { server }] = [await working(), world];
    const [acme, odd, none] = [
      await claimed({ tags: { org: "acme" } }),
      await claimed({ tags: { org: "<b>" } }),
      await claimed(),
    ];
    await use(acme, { cost: "0.1" });
    await world.advance(DAY_MS);
    for (const claim of [acme, odd, none]) await use(claim, { cost: "0.2" });
    const costs = async (query) => (await sums(fleet.client, query)).map(({ value, amounts }) => [value, amounts.cost]);
    assert.deepEqual(await costs({}), [[null, "0.7"]]);
    assert.deepEqual(await costs({ per: "org" }), [
      [null, "0.2"],
      ["<b>", "0.2"],
      ["acme", "0.3"],
    ]);
    assert.deepEqual(await costs({ per: "capability", since: "1h" }), [[fleet.capability, "0.6"]]);
    for (const per of ["user", "conversation"]) assert.deepEqual(await costs({ per, before: "1h" }), [[null, "0.1"]]);
    const days = await sums(fleet.owner, { tags: "org=acme", every: "day" });
    assert.deepEqual(
      [days.map(({ amounts }) => amounts.cost), Date.parse(days[1].at) - Date.parse(days[0].at)],
      [["0.1", "0.2"], DAY_MS],
    );
    assert.deepEqual(await sums((await world.fleet()).client, {}), []);

    const env = { MUSTER_URL: server.url, MUSTER_ADMIN_TOKEN: fleet.owner.token };
    assert.match((await muster(["usage", "--per", "org"], { env })).stdout, /acme +cost +0\.3/);
    assert.match((await muster(["task", "show", acme.task.id], { env })).stdout, /Usage +cost=0\.3\n/);
    const headers = { cookie: await cookieOf(server, fleet.owner.token) };
    const page = async (path) => (await server.request("GET", `/console/${path}`, { headers })).text;
    assert.match(await page("usage?per=org"), /<b>0\.7<[^]*<rect[^]*acme[^]*0\.3[^]*&lt;b&gt;/);
    assert.match(await page(`tasks/${acme.task.id}`), /Usage<[^]*cost 0\.3/);
  });

  test("of a deleted task stays in the totals and the budgets, without an erased end user's tags", async () => {
    const { fleet, worker, rules, claimed, use } = await working();
    await rules.set("cap", { per: "org", use: { cost: 99 }, every: "month", then: "fail" });
    const tasks = [];
    for (const name of ["ada", "ada", "bob", "eve"]) {
      const claim = await claimed({ external_client: name, tags: { org: "acme", mail: `${name}@acme` } });
      await use(claim, { cost: 5 });
      await act(worker, "complete", claim);
      tasks.push(claim.task);
    }
    const costs = async (params) =>
      Object.fromEntries((await sums(fleet.owner, params)).map(({ value, amounts }) => [value, amounts.cost]));

    for (const { id } of tasks.slice(0, 3)) await fleet.ok(fleet.client, `DELETE /${id}`);
    assert.deepEqual(await costs({ per: "user" }), { ada: "10", bob: "5", eve: "5" });
    assert.deepEqual(await costs({ per: "capability", tags: "mail=ada@acme" }), { [fleet.capability]: "10" });

    const erase = (path) => world.server.ok("DELETE", `/api/v1/external-clients/${path}`, credentialOf(fleet.client));
    await erase("ada?usage_tags=mail");
    await erase("eve");
    assert.deepEqual(await costs({ per: "org" }), { acme: "20" });
    assert.deepEqual(await costs({ per: "user" }), { null: "15", bob: "5" });
    assert.deepEqual(await costs({ per: "mail" }), { null: "10", "bob@acme": "5", "eve@acme": "5" });
    assert.deepEqual((await rules.use("cap", "acme")).used, { cost: "20" });
    assert.deepEqual(await costs({ before: "2d" }), {});
  });

  test("is added up exactly over several pages, for an owner, a tag and the operator", async () => {
    const { server } = world;
    const owners = [];
    for (const rows of [2, 10_500, 3]) {
      const { fleet, claimed, use } = await working();
      const claim = await claimed({ tags: { book: "same" } });
      await use(claim, { pages: 1 });
      await query(
        server,
        `INSERT INTO task_usage (task, report, meter, amount, owner, at)
        WITH RECURSIVE copies (n) AS (SELECT 2 UNION ALL SELECT n + 1 FROM copies WHERE n < ${rows})
        SELECT task, ${urlOf(server) ? "gen_random_uuid()" : "randomblob(16)"}, meter, amount, owner, at - n / 7
        FROM copies, task_usage WHERE task = ${idIn(server, claim.task)}`,
      );
      owners.push([fleet.owner, rows]);
    }
    for (const [who, rows] of [...owners, [{ token: server.adminToken }, 10_505]]) {
      for (const filter of [{}, { tags: "book=same" }])
        assert.equal((await sums(who, filter))[0].amounts.pages, `${rows}`);
    }
  });

  test("that another owner's worker reports spends no rule, and that of a deleted chat stays", async () => {
    const [{ fleet, worker, rules, use, usage }, foreign] = [await working(), await working()];
    await rules.set("all", { use: { cost: 20 }, every: "month", then: "fail" });
    await fleet.give({ capability: foreign.fleet.capability, audience: "anybody" });
    const claim = await foreign.worker.next();
    for (let count = 0; count < 95; count += 1) await foreign.use(claim, { cost: 1e11 });
    assert.equal((await usage(claim)).own.cost, "9223372036854.775807");
    const chat = new Chat(fleet);
    await chat.send("Hi", { tags: { org: "acme" } });
    const turn = await worker.next();
    await use(turn, { cost: 3 }, { step: "private" });
    await act(worker, "complete", turn);
    await chat.ok("DELETE");
    assert.deepEqual([(await rules.use("all")).used, (await usage(turn)).steps], [{ cost: "3" }, {}]);
    assert.deepEqual(await sums(fleet.client, { per: "org" }), [{ at: null, value: "acme", amounts: { cost: "3" } }]);
  });

  test("is acquired in order, and a rate that is only acquired stops no other step", async () => {
    const { rules, claimed, acquire } = await working();
    await rules.set("rate", { use: { requests: 2 }, every_ms: 5_000 });
    const claim = await claimed();
    const request = (id, requests) => acquire(claim, { requests }, { id });
    assert.deepEqual([await request("a", 1), await request("a", 1)], [GO, GO]);
    assert.ok((await request("large", 2)).wait_ms > 0);
    assert.ok((await request("small", 1)).wait_ms > 0);
    await world.advance(5_500);
    assert.ok((await request("small", 1)).wait_ms > 0);
    assert.deepEqual([await request("large", 2), await acquire(claim, {})], [GO, GO]);
    assert.equal(await request("never", 3), "VALIDATION_ERROR");
  });

  test("under a rule's budget holds tasks until the next day in its zone, or fails them", async () => {
    const { fleet, worker, rules, claimed, use, acquire } = await working();
    const daily = { per: "org", use: { cost: 1 }, every: "day", time_zone: "Asia/Kolkata", then: "fail" };
    await rules.set("daily", daily);
    const terms = { tags: { org: "a" } };
    const claim = await claimed(terms);
    assert.deepEqual([claim.check_budget, claim.has_room, await use(claim, { cost: 1 })], [true, true, SPENT]);
    assert.equal(await acquire(claim, {}), "BUDGET_SPENT");
    const later = await claimed(terms);
    assert.deepEqual([later.check_budget, later.has_room], [true, undefined]);
    await fleet.ok(fleet.client, `POST /${later.task.id}/cancel`);
    await rules.set("daily", { ...daily, then: "wait" });
    const held = await fleet.give(terms);
    await becomes(async () => (await fleet.show(held)).held_by, "daily");
    await act(worker, "complete", await claimed({ tags: { org: "b" } }));
    await act(worker, "complete", claim);
    assert.deepEqual(await rules.use("daily", "a"), { running: null, held: 1, used: { cost: "1" } });
    await world.advance(DAY_MS);
    assert.equal((await worker.next()).task.id, held.id);
  });

  test("under a rule's budget that asks has one task ask for all, and a yes grants the amount again", async () => {
    const { fleet, worker, rules, claimed, use, acquire, sleep } = await working();
    await rules.set("monthly", { per: "org", use: { cost: 1 }, every: "month", then: "ask" });
    const terms = { tags: { org: "a" } };
    const questionsOf = async ({ task }) => (await fleet.show(task)).questions;
    const [root, other] = [await claimed(terms), await claimed(terms)];
    await act(worker, "release", root, { tasks: [(await delegate(worker, root)).id] });
    const child = await worker.next();
    assert.deepEqual([await acquire(child, { cost: 0.9 }), await acquire(child, { cost: 0.9 })], [GO, SPENT]);
    for (const claim of [child, child, other]) assert.ok((await acquire(claim, {})).wait_ms > 0);
    const [{ id, prompt, to }, ...more] = await questionsOf(root);
    assert.deepEqual(
      [prompt, to, more, await questionsOf(other)],
      ["This has reached the budget of a rule. Go on?", "owner", [], []],
    );
    await sleep(child, { wait_ms: 1 });
    const held = await fleet.give(terms);
    const childNow = () => fleet.ok(worker.agent, `GET /${child.task.id}`);
    await becomes(async () => (await childNow()).held_by, "monthly");
    assert.equal((await fleet.show(held)).held_by, "monthly");

    await fleet.ok(fleet.client, `POST /${root.task.id}/answers`, answers(id, true));
    const woken = [await worker.next(), await worker.next()];
    assert.deepEqual(woken.map(({ task }) => task.id).sort(), [held.id, child.task.id].sort());
    assert.deepEqual([await acquire(other, {}), await use(other, { cost: 0.2 })], [GO, SPENT]);

    await acquire(child, {});
    await fleet.ok(fleet.client, `POST /${root.task.id}/answers`, answers((await questionsOf(root))[0].id, false));
    await becomes(async () => (await childNow()).error?.type, "budget_spent");
    assert.ok((await acquire(other, {})).wait_ms > 0);
    assert.deepEqual(await questionsOf(other), []);
  });

  test("under a rule's budget has the next task ask if the first ends, and nobody once there is room", async () => {
    const { fleet, worker, rules, claimed, use, acquire, sleep } = await working();
    const limit = (cost) => rules.set("daily", { use: { cost }, every: "day", then: "ask" });
    const questions = async ({ task }) => (await fleet.show(task)).questions.length;
    const asks = async (claim) => {
      await acquire(claim, {});
      await sleep(claim, { wait_ms: 1 });
      await becomes(async () => (await fleet.show(claim.task)).held_by, "daily");
      assert.equal(await questions(claim), 1);
      return claim;
    };
    await limit(1);
    const spender = await claimed();
    await use(spender, { cost: 1 });
    await act(worker, "complete", spender);
    const first = await asks(await claimed());
    await fleet.give();
    await fleet.ok(fleet.client, `POST /${first.task.id}/cancel`);
    await asks(await worker.next());

    await limit(2);
    const raised = await worker.next();
    await becomes(() => questions(raised), 0);
    await use(raised, { cost: 1 });
    await asks(raised);
    await world.advance(DAY_MS);
    assert.deepEqual(await acquire(await worker.next(), {}), GO);
    await becomes(() => questions(raised), 0);
  });

  test("under a rule's budget lets a task ask whose provider has not asked for a claim", async () => {
    const { fleet, rules } = await working();
    await rules.set("daily", { use: { cost: 1 }, every: "day", then: "ask" });
    const provider = await fleet.agent();
    const task = await fleet.ok(fleet.client, "POST", { provider_agent_id: provider.id, capability: fleet.capability });
    const acquire = (id) => fleet.ok(provider, `POST /${task.id}/usage`, { id, amounts: { cost: 1 }, acquire: true });
    assert.deepEqual([await acquire("a"), (await acquire("b")).wait_ms > 0], [SPENT, true]);
    await fleet.ok(fleet.client, `POST /${task.id}/answers`, answers((await fleet.show(task)).questions[0].id, true));
    assert.deepEqual(await acquire("b"), SPENT);
  });

  test("on a meter that a rule has misspelt raises an alert", async () => {
    const { fleet, rules, claimed, use } = await working();
    const isAlerted = async () => {
      const alerts = await world.server.ok("GET", "/api/v1/admin/alerts", credentialOf(fleet.owner));
      return alerts.some(({ type }) => type === "misspelt_rule");
    };
    await rules.set("cap", { use: { tokns: 9 }, every: "day", then: "fail" });
    await use(await claimed(), { tokens: 1 });
    await becomes(isAlerted, true);
    assert.match((await rules.ask("GET", "cap")).data.warnings[0], /`tokns`.*`tokens`/);

    await rules.set("cap", { use: { tokens: 9 }, every: "day", then: "fail" });
    await becomes(isAlerted, false);
  });

  test("of another owner's order spends the seller's budget for that buyer", async () => {
    const { fleet, worker, rules, use, acquire } = await working();
    await rules.set("cap", { per: "buyer", use: { cost: 1 }, every: "day", then: "fail" });
    const order = async (buyers) => {
      await buyers.give({ capability: fleet.capability, provider_agent_id: worker.agent.id });
      return worker.next();
    };
    const [spender, other] = [await order(await world.fleet()), await order(await world.fleet())];
    await use(spender, { cost: 1 });
    assert.deepEqual([await acquire(spender, {}), await acquire(other, {})], ["BUDGET_SPENT", GO]);
  });

  test("of a tree waits until its client raises the budget, which also closes a question", async () => {
    const { fleet, worker, claimed, use, acquire, sleep } = await working();
    for (const if_spent of ["wait", "ask"]) {
      const claim = await claimed({ budget: { cost: 1, tokens: 9 }, if_spent });
      const path = `PUT /${claim.task.id}/budget`;
      await use(claim, { cost: 1 });
      await sleep(claim, await acquire(claim, {}));
      const { questions, waiting_for } = await fleet.show(claim.task);
      assert.deepEqual([questions.length, waiting_for.includes("budget")], [if_spent === "ask" ? 1 : 0, true]);
      assert.equal(await fleet.refusal(fleet.client, path, { budget: { images: 1 } }), "VALIDATION_ERROR");
      assert.deepEqual((await fleet.ok(fleet.client, path, { budget: { cost: 3 } })).budget, {
        cost: "3",
        tokens: "9",
      });
      const again = await worker.next();
      assert.deepEqual([await acquire(again, {}), (await fleet.show(claim.task)).questions], [GO, []]);
      await act(worker, "complete", again);
      assert.equal(await fleet.refusal(fleet.client, path, { budget: { cost: 4 } }), "TASK_NOT_ACTIVE");
    }
  });

  test("of a tree asks the end user up to their ceiling, then the owner, and never past a rule", async () => {
    const { fleet, worker, rules, use, acquire, sleep } = await working();
    const app = await appFor(fleet, { task: { budget: { cost: 1 }, if_spent: "ask", user_budget_max: { cost: 2 } } });
    const ada = app.user("ada", { exp: Math.floor((Date.now() + 4 * DAY_MS) / 1_000) });
    assert.equal((await new Chat(fleet, "own", ada).trySend("Hi", { budget: { cost: 9 } })).status, 403);
    const turn = await new Chat(fleet, "chat", ada).send("Hi");
    const root = await worker.next();
    await act(worker, "release", root, { tasks: [(await delegate(worker, root)).id] });
    let child = await worker.next();
    const answer = async (who, value) =>
      (await fleet.ask(who, `POST /${turn.id}/answers`, answers((await fleet.show(turn)).questions[0].id, value)))
        .status;

    assert.deepEqual([child.check_budget, await use(child, { cost: 1 })], [true, SPENT]);
    const stop = await acquire(child, {});
    // The yes overtakes the worker's release.
    assert.equal(await answer(ada, true), 200);
    await sleep(child, stop);
    child = await worker.next();
    assert.deepEqual([await acquire(child, {}), await use(child, { cost: 1 })], [GO, SPENT]);

    await rules.set("all", { use: { cost: 0 }, every: "month", then: "fail" });
    assert.deepEqual([await acquire(child, {}), (await fleet.show(turn)).questions], ["BUDGET_SPENT", []]);
    await rules.delete("all");
    await sleep(child, await acquire(child, {}));
    assert.deepEqual([await answer(ada, true), await answer(fleet.client, false)], [403, 200]);
    assert.equal((await new Chat(fleet, "chat", ada).turns())[0].error.message, "The spending limit has been reached.");
    await becomes(async () => (await fleet.ok(worker.agent, `GET /${child.task.id}`)).status, "cancelled");
  });

  test("of a child replaces its root's, and asks the end user also after their turn has completed", async () => {
    const { fleet, worker, use, acquire, sleep } = await working();
    const app = await appFor(fleet, { task: { budget: { cost: 1 } } });
    const [ada, eve] = ["ada", "eve"].map((name) =>
      app.user(name, { exp: Math.floor(Date.now() / 1_000) + 4 * 86_400 }),
    );
    await new Chat(fleet, "chat", ada).send("Hi");
    const turn = await worker.next();
    const unlimited = { capability: fleet.capability, parent_task_id: turn.task.id, budget: { tokens: 5 } };
    assert.equal(await fleet.refusal(worker.agent, "POST", unlimited), "VALIDATION_ERROR");
    await delegate(worker, turn, { budget: { cost: 2 }, if_spent: "ask", user_budget_max: { cost: 4 } });
    const job = await worker.next();
    await act(worker, "release", job, { tasks: [(await delegate(worker, job)).id] });
    let below = await worker.next();
    const answer = async (who, value) => {
      const [{ id }] = (await fleet.ok(worker.agent, `GET /${job.task.id}`)).questions;
      return (await fleet.ask(who, `POST /${job.task.id}/answers`, answers(id, value))).status;
    };

    assert.deepEqual([below.check_budget, await use(below, { cost: 1 }), await acquire(turn, {})], [true, GO, GO]);
    await act(worker, "complete", turn);
    await use(below, { cost: 1 });
    await sleep(below, await acquire(below, {}));
    assert.deepEqual([await answer(eve, true), await answer(ada, true)], [404, 200]);
    below = await worker.next();
    await use(below, { cost: 2 });
    await sleep(below, await acquire(below, {}));
    const listed = await world.server.ok("GET", "/api/v1/questions", credentialOf(fleet.client));
    assert.deepEqual(
      listed.map(({ task_id, extra }) => [task_id, extra]),
      [[job.task.id, { budget: { total: { cost: "4" }, more: { cost: "2" } } }]],
    );
    assert.deepEqual([await answer(ada, true), await answer(fleet.client, false)], [403, 200]);
    assert.equal((await fleet.ok(worker.agent, `GET /${job.task.id}`)).error.type, "budget_spent");
  });

  test("of a child asks on its open root, where a no fails only the child and its end closes the question", async () => {
    const { fleet, worker, claimed, use, acquire, sleep } = await working();
    const root = await claimed();
    const asking = async () => {
      await delegate(worker, root, { budget: { cost: 1 }, if_spent: "ask" });
      const child = await worker.next();
      await use(child, { cost: 1 });
      await sleep(child, await acquire(child, {}));
      return [child.task, (await fleet.show(root.task)).questions[0].id];
    };
    const [declined, question] = await asking();
    await fleet.ok(fleet.client, `POST /${root.task.id}/answers`, answers(question, false));
    await becomes(async () => (await fleet.ok(worker.agent, `GET /${declined.id}`)).error?.type, "budget_spent");
    const [cancelled] = await asking();
    await fleet.ok(worker.agent, `POST /${cancelled.id}/cancel`);
    const { status, questions } = await fleet.show(root.task);
    assert.deepEqual([status, questions], ["in_progress", []]);
  });

  test("of a tree fails its root when nobody answers", async () => {
    const { fleet, worker, claimed, use, acquire, sleep } = await working();
    const claim = await claimed({ budget: { cost: 1 }, if_spent: "ask" });
    await use(claim, { cost: 2 });
    await sleep(claim, await acquire(claim, {}));
    await worker.push("work.ready", { slots: 0 });
    assert.equal((await world.advanceUntil(fleet, claim.task, "failed", 7 * DAY_MS)).error.type, "budget_spent");
  });

  test("names the meters that the budgets of a task, its ancestors and the rules limit", async () => {
    const { worker, rules, claimed, usage } = await working();
    assert.equal((await usage(await claimed())).limited, undefined);

    await delegate(worker, await claimed({ budget: { images: 5 } }));
    const child = await worker.next();
    await rules.set("daily", { use: { cost: 1 }, every: "day", then: "fail" });
    await rules.set("rate", { use: { tokens: 100 }, every: "day" });
    await rules.set("other", { match: { org: "other" }, use: { pages: 1 }, every: "day", then: "fail" });
    assert.deepEqual((await usage(child)).limited, ["cost", "images"]);
  });

  test("that a budget cannot count gives its task a warning", async () => {
    const { fleet, worker, rules, claimed, use } = await working();
    async function warningsAfter(claim, ...reported) {
      for (const amounts of reported) await use(claim, amounts);
      await act(worker, "complete", claim);
      const { warnings = [] } = await fleet.ok(fleet.owner, `GET /${claim.task.id}`);
      return warnings.map(({ code, message }) => `${code} ${/`(\w+)`/.exec(message)[1]}`);
    }
    const budget = { cost: 1, images: 5 };

    assert.deepEqual(await warningsAfter(await claimed(), { tokens: 9 }), []);
    assert.deepEqual(await warningsAfter(await claimed({ budget }), { tokens: 9 }, { cost: 0 }), []);
    assert.deepEqual(await warningsAfter(await claimed({ budget }), { tokens: 9 }), ["usage_missing cost"]);

    const parent = await claimed({ budget });
    await delegate(worker, parent);
    assert.deepEqual(await warningsAfter(await worker.next(), { Image: 1 }), ["usage_missing images"]);
    assert.deepEqual(await warningsAfter(parent), []);

    await rules.set("daily", { use: { cost: 1 }, every: "day", then: "fail" });
    assert.deepEqual(await warningsAfter(await claimed(), { tokens: 9 }), ["usage_missing cost"]);
  });

  test("of posted work has a fresh copy of the poster's budget, with an ancestor's limit on payments", async () => {
    const { fleet, worker, use, usage } = await working();
    await new Chat(fleet, "chat").send("hi", { external_client: "ada", budget: { tokens: 50, "@paid": 2 } });
    const child = await delegate(worker, await worker.next(), { budget: { tokens: 10 } });
    await use(await worker.next(), { tokens: 10 });
    const post = async (fields) =>
      usage({ task: await fleet.ok(worker.agent, `POST /${child.id}/turns`, { instruction: "tell", ...fields }) });

    assert.deepEqual((await post()).budget, { tokens: "10", "@paid": "2" });
    assert.deepEqual((await post({ budget: { cost: 1 } })).budget, { cost: "1" });
  });

  test("of a deleted order stays in the seller's totals for 400 days, and says if it has lost its tags", async () => {
    const [buyer, seller] = [await working(), await working()];
    await buyer.fleet.give({ capability: seller.fleet.capability, audience: "anybody", tags: { org: "acme" } });
    const claim = await seller.worker.next();
    await seller.use(claim, { cost: 1 });
    await act(seller.worker, "complete", claim);
    await buyer.fleet.ok(buyer.fleet.client, `DELETE /${claim.task.id}`);
    const { owner } = seller.fleet;
    assert.deepEqual(await sums(owner, { per: "org" }), [{ at: null, value: null, amounts: { cost: "1" } }]);
    assert.deepEqual(await sums(buyer.fleet.owner), []);

    // A total looks like this if its hour had no room for its tags.
    await query(
      world.server,
      `UPDATE deleted_usage SET capability = NULL WHERE capability = '${claim.task.capability}'`,
    );
    const env = { MUSTER_URL: world.server.url, MUSTER_ADMIN_TOKEN: owner.token };
    assert.match((await muster(["usage", "--per", "org"], { env })).stderr, /may be too low/);
    const headers = { cookie: await cookieOf(world.server, owner.token) };
    assert.match((await world.server.request("GET", "/console/usage?per=org", { headers })).text, /may be too low/);

    await world.server.advanceClock(401 * DAY_MS, { purge: true });
    assert.deepEqual(await sums(owner, { since: "500d" }), []);
  });
});
