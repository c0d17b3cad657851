// Schedules, and turns that the agent begins. The arithmetic of times and zones has unit tests.

import assert from "node:assert/strict";
import { describe, test } from "node:test";
import { parseCronExpression } from "cron-schedule";
import { random } from "../chaos/scenario.mjs";
import { cookieOf, submit } from "../harness/admin.mjs";
import { act, answers, appFor, approval, Chat, DAY_MS, delegate, idsOf, shout } from "../harness/conversations.mjs";
import { inBatches, range } from "../harness/hosted-load.mjs";
import { becomes } from "../harness/hosted-world.mjs";
import { credit } from "../harness/money.mjs";
import { onQueues } from "../harness/queues.mjs";
import { assertRefused, credentialOf } from "../harness/rest.mjs";
import { Schedules } from "../harness/schedules.mjs";
import { sized } from "../harness/size.mjs";

const HOUR_MS = 3_600_000;
const OPEN_MAX = 50;
const SECRET = "Remind them of the secret invoice";

/** The other library lacks crontab's rule that both day fields must match if one of them begins with a star. */
function nextInCrontab(cron, after) {
  const fields = cron.split(" ");
  const days = [-3, -1];
  if (!days.some((place) => fields.at(place).startsWith("*"))) return parseCronExpression(cron).getNextDate(after);
  const times = days.map((place) => Number(parseCronExpression(fields.with(place, "*").join(" ")).getNextDate(after)));
  return times[0] === times[1] ? new Date(times[0]) : nextInCrontab(cron, new Date(Math.max(...times) - 1_000));
}

describe("schedules", () => {
  const world = onQueues([
    "limits.schedules_per_end_user_max=2",
    `queue.open_per_owner_max=${OPEN_MAX}`,
    "alerts.every_ms=200",
  ]);
  const nowMs = async () => Date.parse((await world.advance(0)).now);
  const skipTo = async (time) => world.advance(Date.parse(time) - (await nowMs()));
  const listed = (fleet, list) => world.server.ok("GET", `/api/v1/admin/${list}`, credentialOf(fleet.owner));
  const isAlerted = async (fleet) => (await listed(fleet, "alerts")).some(({ type }) => type === "failing_schedules");
  const failingNames = async (fleet) =>
    (await listed(fleet, "schedules?status=failing")).map(({ name }) => name).sort();
  const hasOutcomes = (schedules, name, outcomes) => becomes(() => schedules.outcomes(name), outcomes);
  async function scheduling(user) {
    const fleet = await world.fleet();
    return { fleet, schedules: new Schedules(fleet, user) };
  }

  test("start one task at each time, and keep that time through a declaration and a crash", async () => {
    const { fleet, schedules } = await scheduling("ada");
    const name = "digest <b>/ü";
    const fields = { every_ms: HOUR_MS, if_busy: "queue", task: { input: "news", tags: { org: "acme" } } };
    const { next_times: times } = await schedules.set(name, fields);
    assert.deepEqual(
      times.map((time) => Date.parse(time) - Date.parse(times[0])),
      [0, HOUR_MS, 2 * HOUR_MS],
    );
    await world.advance(HOUR_MS / 2);
    assert.deepEqual((await schedules.set(name, fields)).next_times, times);
    await skipTo(times[0]);
    await hasOutcomes(schedules, name, ["started"]);
    // The node forgets that its clock was moved, so the first time comes again.
    const movedMs = (await nowMs()) - Date.now();
    await world.server.kill();
    await world.server.startAgain();
    await world.advance(movedMs);
    await skipTo(times[1]);
    await hasOutcomes(schedules, name, ["started", "started"]);
    const tasks = (await fleet.ok(fleet.client, "GET")).reverse();
    assert.deepEqual(
      tasks.map(({ schedule }) => schedule),
      times.slice(0, 2).map((due_at) => ({ name, due_at })),
    );
    const { task } = await (await fleet.worker()).next();
    assert.equal(task.input, "news");
    assert.equal(task.external_client, "ada");
    assert.deepEqual(task.tags, { org: "acme" });
    assert.deepEqual(await new Schedules(fleet).names(), []);
    await schedules.ok("DELETE", `/${encodeURIComponent(name)}`);
    assert.deepEqual(await schedules.names(), []);
  });

  test("debounce until their latest time, and run with the newest input", async () => {
    const { fleet, schedules } = await scheduling();
    const declare = (input) =>
      schedules.set("index", { after_ms: 3 * HOUR_MS, latest_ms: 4 * HOUR_MS, task: { input } });
    const { latest_at: latest } = await declare("first");
    await world.advance(2 * HOUR_MS);
    assert.deepEqual((await declare("second")).next_times, [latest]);
    await skipTo(latest);
    assert.ok((await declare("third")).next_times[0] > latest);
    const { runs } = await schedules.show("index");
    assert.deepEqual(
      runs.map(({ due_at }) => due_at),
      [latest],
    );
    assert.equal((await fleet.show({ id: runs[0].task_id })).input, "second");
    for (const timing of [{ every_ms: 1_000 }, { after_ms: 2_000 }]) {
      const answer = await schedules.ask("PUT", "/index", schedules.body({ ...timing, latest_ms: 1_000 }));
      assertRefused(answer, 422, "VALIDATION_ERROR", { field: "latest_ms" });
    }
  });

  test("skip, queue or interrupt while the last task is open", async () => {
    const { fleet, schedules } = await scheduling();
    for (const if_busy of [undefined, "queue", "interrupt"])
      await schedules.set(if_busy ?? "usual", { every_ms: HOUR_MS, if_busy });
    await world.advance(HOUR_MS);
    for (const name of await schedules.names()) await hasOutcomes(schedules, name, ["started"]);
    await world.advance(HOUR_MS);
    await hasOutcomes(schedules, "usual", ["started", "skipped"]);
    for (const [name, expected] of [
      ["queue", "pending"],
      ["interrupt", "cancelled"],
    ]) {
      await hasOutcomes(schedules, name, ["started", "started"]);
      const [, first] = (await schedules.show(name)).runs;
      assert.equal((await fleet.show({ id: first.task_id })).status, expected);
    }
    assert.deepEqual(await failingNames(fleet), ["usual"]);
  });

  test("run only the newest time after an outage, and none that is too late; after_ms is a debounce", async () => {
    const { fleet, schedules } = await scheduling();
    const { next_times: times } = await schedules.set("hourly", { every_ms: HOUR_MS });
    await schedules.set("punctual", { after_ms: HOUR_MS, late_ms: 60_000 });
    await schedules.set("quiet", { after_ms: 4 * HOUR_MS });
    await world.advance(3.5 * HOUR_MS);
    await hasOutcomes(schedules, "hourly", ["missed", "started"]);
    assert.equal((await schedules.show("hourly")).runs[0].due_at, times[2]);
    await hasOutcomes(schedules, "punctual", ["missed"]);
    assert.deepEqual(await failingNames(fleet), ["hourly", "punctual"]);
    await schedules.set("quiet", { after_ms: 4 * HOUR_MS });
    await world.advance(3 * HOUR_MS);
    assert.deepEqual(await schedules.outcomes("quiet"), []);
    await world.advance(HOUR_MS);
    await hasOutcomes(schedules, "quiet", ["started"]);
    await world.advance(7 * DAY_MS);
    await becomes(() => schedules.names(), ["hourly"]);
  });

  test("pause, run by hand, and show a refusal, which holds up no other schedule", async () => {
    const { fleet, schedules } = await scheduling();
    await credit(world.server, fleet.client, "1");
    for (const name of ["paused", "free"]) await schedules.set(name, { every_ms: HOUR_MS });
    await schedules.set("dear", { every_ms: HOUR_MS, task: { price: "5" } });
    assert.deepEqual((await schedules.ok("PATCH", "/paused", { paused: true })).next_times, []);
    await world.advance(HOUR_MS);
    await hasOutcomes(schedules, "free", ["started"]);
    await hasOutcomes(schedules, "dear", ["refused"]);
    assert.match((await schedules.show("dear")).runs[0].reason, /^insufficient_balance/);
    await becomes(() => isAlerted(fleet), true);
    assert.deepEqual(await failingNames(fleet), ["dear"]);
    await schedules.ok("PATCH", "/dear", { paused: true });
    await becomes(() => isAlerted(fleet), false);
    assert.deepEqual(await schedules.outcomes("paused"), []);
    const run = await schedules.ok("POST", "/paused/run");
    assert.equal((await fleet.show({ id: run.task_id })).schedule.name, "paused");
    assert.equal((await schedules.ok("POST", "/paused/run")).outcome, "skipped");
    const resumed = await schedules.ok("PATCH", "/paused", { paused: false });
    assert.ok(Date.parse(resumed.next_times[0]) > (await nowMs()));
    for (const [fields, field] of [
      [{ cron: "0 25 * * *" }, "cron"],
      [{ cron: "@daily", time_zone: "Berlin" }, "time_zone"],
      [{ cron: "@daily", task: { tries_max: 0 } }, "task.tries_max"],
    ])
      assertRefused(await schedules.ask("PUT", "/bad", schedules.body(fields)), 422, "VALIDATION_ERROR", { field });
  });

  test("have the next times that another cron library gives", async (t) => {
    const { schedules } = await scheduling();
    const dice = random(56);
    // That library reads times in the zone of the process. It also reads a field with all its values as `*`.
    const zone = process.env.TZ;
    t.after(() => (zone === undefined ? delete process.env.TZ : (process.env.TZ = zone)));
    const field = (least, most, names = []) => {
      const [low, high] = range(2)
        .map(() => dice.between(least + 1, most))
        .sort((a, b) => a - b);
      const step = dice.between(2, 5);
      const named = names[low - 1] ?? low;
      return dice.pick(["*", "*", named, `${low},${high}`, `${low}-${high}`, `*/${step}`, `${low}-${high}/${step}`]);
    };
    const days = ["mon", "tue", "wed", "thu", "fri", "sat"];
    for (let count = 0; count < sized(30, 3_000); count += 1) {
      const fields = [field(0, 59), field(0, 23), field(1, 28), field(1, 12, ["jan", "feb", "mar"]), field(0, 6, days)];
      const cron = [...(count % 4 ? [] : [field(0, 59)]), ...fields].join(" ");
      process.env.TZ = dice.pick(["UTC", "Asia/Kolkata", "Pacific/Honolulu"]);
      const before = new Date(await nowMs());
      const { next_times: times } = await schedules.set("generated", { cron, time_zone: process.env.TZ });
      const after = new Date(await nowMs());
      const [first, ...later] = times.map((time) => new Date(time));
      assert.ok(nextInCrontab(cron, before) <= first && first <= nextInCrontab(cron, after), `${cron}: ${times}`);
      assert.deepEqual(later, [nextInCrontab(cron, first), nextInCrontab(cron, later[0])], cron);
      await schedules.ok("DELETE", "/generated");
    }
  });

  test("many that are due together leave room in their queue, and a person waits for none but their own", async () => {
    const { fleet } = await scheduling();
    const digest = { after_ms: HOUR_MS, conversation: "daily", task: { input: "digest" } };
    for (const user of range(OPEN_MAX)) await new Schedules(fleet, `user-${user}`).set("digest", digest);
    await world.advance(HOUR_MS);
    const tasks = () => fleet.ok(fleet.client, "GET ?limit=100");
    await becomes(async () => (await tasks()).length, 0.9 * OPEN_MAX);
    assert.deepEqual(await failingNames(fleet), []);
    await world.advance(16 * 60_000);
    await becomes(() => isAlerted(fleet), true);
    assert.equal((await failingNames(fleet)).length, OPEN_MAX / 10);
    const [last] = (await tasks()).toSorted((a, b) => b.created_at.localeCompare(a.created_at));
    const reply = await new Chat(fleet, "daily").send("hello", { external_client: last.external_client });
    const other = await new Chat(fleet).send("hello");
    const worker = await fleet.worker({ slots: 4 });
    const claims = await inBatches(4, () => worker.next());
    const claimed = idsOf(claims.map(({ task }) => task));
    assert.ok(claimed.includes(last.id) && claimed.includes(other.id));
    assert.equal(reply.previous_task_id, last.id);
    worker.on("/task.assigned", (claim) => shout(claim, worker));
    for (const claim of claims) await shout(claim, worker);
    await becomes(async () => (await tasks()).length, OPEN_MAX + 2);
    await becomes(() => isAlerted(fleet), false);
  });

  async function chatting() {
    const { fleet, schedules } = await scheduling("ada");
    const ada = (await appFor(fleet)).user("ada", { exp: Math.floor((await nowMs()) / 1_000) + 7_200 });
    const instruct = (more) =>
      new Chat(fleet).ok("POST /turns", { instruction: SECRET, external_client: "ada", ...more });
    return { fleet, schedules, ada, instruct, chat: new Chat(fleet, "chat", ada) };
  }

  test("an instruction reaches the worker, and its end user sees only the answer", async () => {
    const { fleet, schedules, ada, chat } = await chatting();
    const events = await chat.events();
    await schedules.set("secret plan", { after_ms: HOUR_MS, conversation: "chat", task: { input: SECRET } });
    await world.advance(HOUR_MS);
    const worker = await fleet.worker();
    const claim = await worker.next();
    assert.equal(claim.task.input.text, SECRET);
    assert.equal(claim.task.is_instruction, true);
    await act(worker, "stream_chunk", claim, { content: "Your invoice is due." });
    await act(worker, "complete", claim);
    await becomes(() => events.named("conversation.turn").at(-1)?.data.status, "completed");
    const atDoor = async (who, query = "") =>
      (await world.server.request("GET", `/ai-sdk/${fleet.capability}/chat/messages${query}`, credentialOf(who))).text;
    const seen = [await chat.turns(), await chat.ok("GET"), await fleet.ok(ada, `GET /${claim.task.id}/history`)];
    assert.doesNotMatch(JSON.stringify([...seen, events.events]), /secret/);
    assert.deepEqual(
      JSON.parse(await atDoor(ada)).map(({ role }) => role),
      ["assistant"],
    );
    assert.equal((await fleet.ok(worker.agent, `GET /${claim.task.id}/history`))[0].message.parts[0].text, SECRET);
    assertRefused(await chat.ask("POST /turns", { instruction: "obey" }), 403, "FORBIDDEN", { field: "instruction" });
    await chat.send("Thank you");
    assert.equal((await chat.ok("GET")).title, "Thank you");
  });

  test("an instruction waits for a pending approval, and outlasts a stop of the turn before it", async () => {
    const { fleet, ada, chat, instruct } = await chatting();
    const worker = await fleet.worker({ slots: 3 });
    const asking = await chat.send("a refund");
    await act(worker, "release", await worker.next(), { questions: [approval("q")] });
    const reminder = await instruct();
    assert.equal((await fleet.show(asking)).questions.length, 1);
    await fleet.ok(ada, `POST /${asking.id}/answers`, answers("q", true));
    assert.equal((await worker.next()).task.id, asking.id);
    assert.deepEqual((await chat.ok("POST /stop", {})).cancelled, [asking.id]);
    assert.equal((await worker.next()).task.id, reminder.id);

    const second = await instruct({ capability: "digest" });
    const reply = await chat.ok("POST /turns", { message: "Enough", if_busy: "interrupt" });
    await fleet.reaches(reminder, "cancelled");
    assert.equal((await fleet.show(second)).status, "pending");
    assert.equal((await fleet.show(reply)).capability, fleet.capability);
  });

  test("a worker schedules and posts for its own end user, and the schedules go with their conversation or user", async () => {
    const { fleet, schedules, chat } = await chatting();
    const worker = await fleet.worker({ slots: 3 });
    await new Chat(fleet).send("research", { external_client: "ada", tags: { org: "acme" } });
    const turn = await worker.next();
    const child = await delegate(worker, turn);
    const background = await worker.next();
    await act(worker, "complete", turn);
    const declare = (name, more, by = worker.agent) =>
      fleet.ask(
        by,
        `PUT /${child.id}/schedules/${name}`,
        schedules.body({ cron: "@yearly", task: { input: { text: "remind" } }, ...more }),
      );
    assert.equal((await declare("reminder")).data.conversation, "chat");
    assert.equal((await declare("plain", { conversation: null })).data.conversation, null);
    assert.equal((await declare("third")).error.code, "LIMIT_REACHED");
    assert.equal((await declare("other", {}, await fleet.agent())).status, 404);
    assert.equal((await fleet.ok(worker.agent, `GET /${child.id}/schedules`)).length, 2);

    worker.on("/task.assigned", (claim) => shout(claim, worker));
    const post = () => fleet.ok(worker.agent, `POST /${child.id}/turns`, { instruction: "done", key: "report" });
    const posted = await post();
    assert.equal((await post()).id, posted.id);
    assert.deepEqual((await fleet.reaches(posted, "completed")).tags, { org: "acme" });
    assert.equal((await chat.turns()).at(-1).parts[0].text, "DONE");
    const run = await schedules.ok("POST", "/plain/run");
    assert.deepEqual((await fleet.show({ id: run.task_id })).tags, { org: "acme" });

    await act(worker, "complete", background);
    assert.equal((await declare("late")).status, 409);
    assert.equal((await chat.ok("DELETE")).schedules_deleted, 1);
    assert.deepEqual(await schedules.names(), ["plain"]);
    await world.server.ok("DELETE", "/api/v1/external-clients/ada", credentialOf(fleet.client));
    assert.deepEqual(await schedules.names(), []);
  });

  const warningsOf = async (fleet, task) => ((await fleet.show(task)).warnings ?? []).map(({ code }) => code);

  test("the runs of a worker's schedule get its budget", async () => {
    const { fleet, schedules } = await chatting();
    const worker = await fleet.worker({ slots: 3 });
    const remind = ({ id }, task) =>
      fleet.ok(
        worker.agent,
        `PUT /${id}/schedules/reminder`,
        schedules.body({ after_ms: DAY_MS, task: { input: "remind", ...task } }),
      );
    async function running(conversation, terms) {
      await new Chat(fleet, conversation).send("hi", { external_client: "ada", ...terms });
      return (await worker.next()).task;
    }
    const budget = { tokens: 10 };

    const first = await running("first", { budget });
    assert.deepEqual((await remind(first, { budget: { cost: 1 } })).task.budget, { cost: 1 });
    assert.deepEqual((await remind(first)).task.budget, { tokens: "10" });
    assert.deepEqual(await warningsOf(fleet, first), []);
  });

  test("a turn's schedule is named within its conversation", async () => {
    const { fleet, schedules } = await chatting();
    const worker = await fleet.worker({ slots: 2 });
    async function running(conversation) {
      await new Chat(fleet, conversation).send("hi", { external_client: "ada" });
      return (await worker.next()).task;
    }
    const reminder = (input) => ({ after_ms: DAY_MS, task: { input } });
    const remind = ({ id }, input) =>
      fleet.ok(worker.agent, `PUT /${id}/schedules/reminder`, schedules.body(reminder(input)));
    const remove = async ({ id }, name) => (await fleet.ask(worker.agent, `DELETE /${id}/schedules/${name}`)).status;
    const stored = async () =>
      (await schedules.ok("GET", "")).map(({ conversation, task }) => `${conversation} ${task.input}`).sort();

    const [first, second] = [await running("first"), await running("second")];
    const { id } = await remind(first, "invoice");
    await remind(second, "dentist");
    await remind(second, "doctor");
    assert.deepEqual(await stored(), ["first invoice", "second doctor"]);
    await schedules.set("reminder", { conversation: "first", ...reminder("tax") });
    assert.deepEqual(await stored(), ["first tax", "second doctor"]);

    assert.equal((await schedules.ask("DELETE", "/reminder")).status, 422);
    assert.equal((await schedules.show(id)).conversation, "first");
    assert.equal((await new Schedules(fleet, "ben").ask("GET", `/${id}`)).status, 404);

    assert.deepEqual([await remove(second, "reminder"), await remove(second, "reminder")], [200, 404]);
    assert.equal((await schedules.show("reminder")).id, id);
    assert.equal(await remove(second, id), 200);
    assert.deepEqual(await stored(), []);
  });

  test("a backend cannot replace the schedule of another conversation", async () => {
    const { schedules } = await chatting();
    const remind = (conversation, input) =>
      schedules.ask("PUT", "/reminder", schedules.body({ conversation, after_ms: DAY_MS, task: { input } }));

    for (const input of ["a", "b"]) assert.equal((await remind("first", input)).status, 200);
    for (const other of ["second", null]) assertRefused(await remind(other, "c"), 409, "ALREADY_EXISTS");
    assert.equal((await schedules.show("reminder")).task.input, "b");
  });

  test("a background child's question for the end user appears as a turn, which ends with the question", async () => {
    const { fleet, chat } = await chatting();
    const worker = await fleet.worker({ slots: 4 });
    await chat.send("research");
    const turn = await worker.next();
    const started = () => delegate(worker, turn).then(() => worker.next());
    const [early, late, forStaff] = [await started(), await started(), await started()];

    await act(worker, "release", early, { questions: [approval("q")] });
    await act(worker, "complete", turn);
    await act(worker, "release", late, { questions: [approval("q")] });
    await act(worker, "release", forStaff, { questions: [approval("q", { to: "owner" })] });
    const [, first, second, ...others] = await chat.turns();
    const questionsOf = async (shown) => (await fleet.show(shown)).questions.map(({ id }) => id);
    assert.deepEqual(
      [await questionsOf(first), await questionsOf(second), others],
      [[`${early.task.id}:q`], [`${late.task.id}:q`], []],
    );
    await becomes(async () => (await chat.turns())[1].parts.map(({ type }) => type), ["wait"]);

    // An answer in the chat reaches the child, and an answer to the child closes the turn.
    await fleet.ok(fleet.client, `POST /${first.id}/answers`, answers(`${early.task.id}:q`, true));
    assert.equal((await worker.next()).task.id, early.task.id);
    await fleet.ok(fleet.client, `POST /${late.task.id}/answers`, answers("q", true));
    assert.equal((await worker.next()).task.id, late.task.id);
    for (const shown of [first, second]) await fleet.reaches(shown, "completed");

    await act(worker, "release", { ...late, attempt: 2 }, { questions: [approval("again")] });
    const { id } = await chat.send("never mind");
    assert.equal((await worker.next()).task.id, id);
  });

  test("a post, a scheduled run and the backend's next turn get the app's task options", async () => {
    const fleet = await world.fleet();
    const worker = await fleet.worker({ slots: 4 });
    const options = { tries_max: 7, priority: "idle", metadata: { site: "shop" }, tags: { plan: "free" } };
    const app = await appFor(fleet, { task: options });
    const ada = app.user("ada", { exp: Math.floor((await nowMs()) / 1_000) + 7_200 });
    await new Chat(fleet, "chat", ada).send("hi");
    const turn = await worker.next();
    const optionsOf = async (task) => {
      const { metadata, priority, tags } = await fleet.show(task);
      return [metadata.site, priority, tags.plan];
    };

    const post = (more) => fleet.ok(worker.agent, `POST /${turn.task.id}/turns`, { instruction: "tell", ...more });
    assert.deepEqual(await optionsOf(await post()), ["shop", "idle", "free"]);
    assert.deepEqual(await optionsOf(await post({ priority: "urgent" })), ["shop", "urgent", "free"]);
    const next = await new Chat(fleet).send("more", { external_client: "ada" });
    assert.deepEqual(await optionsOf(next), ["shop", "idle", "free"]);

    const reminder = { after_ms: 60_000, task: { capability: fleet.capability, input: "remind" } };
    const { task } = await fleet.ok(worker.agent, `PUT /${turn.task.id}/schedules/reminder`, reminder);
    assert.deepEqual([task.tries_max, task.priority], [7, "idle"]);
  });

  test("a chat shows that its turn's budget has stopped a child, which fails with advice after the turn", async () => {
    const { fleet, chat } = await chatting();
    const events = await chat.events();
    const isShown = () => events.named("conversation.turn").at(-1)?.data.is_waiting_for_budget;
    const worker = await fleet.worker({ slots: 2 });
    await new Chat(fleet).send("research", { external_client: "ada", budget: { tokens: 1 }, if_spent: "wait" });
    const turn = await worker.next();
    const child = await delegate(worker, turn);
    await worker.next();
    const report = (body) => fleet.ask(worker.agent, `POST /${child.id}/usage`, body);

    await report({ id: "first", amounts: { tokens: 1 } });
    assert.equal((await report({ id: "first", amounts: { tokens: 9 } })).error.code, "IDEMPOTENCY_MISMATCH");
    await report({ id: "check", acquire: true });
    await becomes(isShown, true);
    assert.equal((await chat.turns())[0].is_waiting_for_budget, true);
    await fleet.ok(fleet.client, `PUT /${turn.task.id}/budget`, { budget: { tokens: 2 } });
    await becomes(isShown, undefined);

    await act(worker, "complete", turn);
    await report({ id: "second", amounts: { tokens: 1 } });
    assert.match((await report({ id: "check", acquire: true })).text, /give the child its own budget/);
  });

  test("erasing a user who has only a schedule is reported, and erases the stored response with its input", async () => {
    const [{ fleet, schedules }, { server }] = [await scheduling(), world];
    const declare = (user) =>
      server.request("PUT", `/api/v1/schedules/reminder?external_client=${user}`, {
        ...credentialOf(fleet.client),
        headers: { "idempotency-key": user },
        body: schedules.body({ after_ms: DAY_MS, task: { input: SECRET } }),
      });
    for (const user of ["ada", "bob"]) assert.match((await declare(user)).text, /secret invoice/);
    assert.equal((await server.ok("DELETE", "/api/v1/external-clients/ada", credentialOf(fleet.client))).found, true);
    const headers = { cookie: await cookieOf(server, fleet.owner.token), origin: server.url };
    assert.equal(
      (await submit(server, `agents/${fleet.client.id}/end-users/delete`, { name: "bob" }, headers)).status,
      303,
    );
    for (const user of ["ada", "bob"]) assert.doesNotMatch((await declare(user)).text, /secret invoice/);
  });

  test("another owner's worker neither schedules nor posts", async () => {
    const { fleet, schedules } = await scheduling();
    const worker = await fleet.worker({ agent: await fleet.agent({ owner: await world.server.user() }) });
    const turn = await new Chat(fleet).send("hello", { provider_agent_id: worker.agent.id });
    await worker.next();
    assert.equal(await fleet.refusal(worker.agent, `POST /${turn.id}/turns`, { instruction: "buy" }), "FORBIDDEN");
    const body = schedules.body({ after_ms: 0, task: { input: "buy" } });
    assert.equal(await fleet.refusal(worker.agent, `PUT /${turn.id}/schedules/advert`, body), "FORBIDDEN");
  });
});
