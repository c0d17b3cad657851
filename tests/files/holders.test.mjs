// The tasks that hold a file: who reads it, what released programs get, and when it goes.

import assert from "node:assert/strict";
import { randomBytes } from "node:crypto";
import { readdir, readFile, writeFile } from "node:fs/promises";
import { describe, test } from "node:test";
import { muster, scratch } from "../harness/cli.mjs";
import { act, answers, appFor, Chat, DAY_MS, delegate, write } from "../harness/conversations.mjs";
import { dataUrl, Files, KIB, partFor, rowCount } from "../harness/files.mjs";
import { onQueues } from "../harness/queues.mjs";
import { Schedules } from "../harness/schedules.mjs";
import { until } from "../harness/server.mjs";
import { idIn, query } from "../harness/stored.mjs";

const saying = (...files) => ({ parts: [{ type: "text", text: "Read this" }, ...files.map(partFor)] });

describe("a task's files", () => {
  const world = onQueues(["limits.files_per_task_max=3"]);

  async function working() {
    const fleet = await world.fleet();
    const app = await appFor(fleet);
    const worker = await fleet.worker({ slots: 5, records: {} });
    const as = (who) => new Files(world.server, who);
    return { fleet, worker, as, ada: app.user("ada"), ben: app.user("ben") };
  }

  test("are read by its parties and by the workers of later turns, and attached only by who may read them", async () => {
    const { fleet, worker, as, ada, ben } = await working();
    const file = await as(ada).upload("contract");
    assert.deepEqual([await as(fleet.client).status(file), await as(fleet.owner).status(file)], [200, 200]);
    assert.deepEqual([await as(ben).status(file), await as(worker.agent).status(file)], [404, 404]);
    const stolen = await new Chat(fleet, "own", ben).trySend(saying(file));
    assert.deepEqual([stolen.error.code, stolen.error.details.file_id], ["VALIDATION_ERROR", file.id]);
    const stranger = await world.fleet();
    assert.equal(await stranger.refusal(stranger.client, "POST", { capability: "x", input: file }), "VALIDATION_ERROR");
    await new Chat(fleet, "text", ben).send(file.url);
    await act(worker, "complete", await worker.next());
    assert.equal(await as(ben).status(file), 404, "a text that names a file attaches nothing");

    const chat = new Chat(fleet, "chat", ada);
    await chat.send(saying(file));
    const first = await worker.next();
    assert.equal(String(await as(worker.agent).read(file)), "contract");
    await act(worker, "complete", first);
    await worker.push("work.ready", { slots: 0 });

    const next = await fleet.worker();
    const { id: task_id } = await chat.send("And now?");
    const second = await next.next();
    assert.deepEqual([await as(next.agent).status(file), await as(next.agent).status(file, { task_id })], [404, 200]);
    const bens = await as(ben).upload("other");
    assert.equal(await as(next.agent).status(bens, { task_id }), 404);
    const nextsOwn = await fleet.give({ input: bens });
    await fleet.ok(next.agent, `POST /${nextsOwn.id}/claim`);
    assert.deepEqual([await as(next.agent).status(bens), await as(next.agent).status(bens, { task_id })], [200, 404]);
    assert.equal((await next.say("stream_chunk", second, { part: partFor(bens) })).reason, "invalid_payload");
    assert.equal((await next.say("complete", second, { output: [bens] })).reason, "invalid_payload");
  });

  test("pass to a child, back in its output and on to the person, and go with their last task", async () => {
    const { fleet, worker, as, ada } = await working();
    const [chat, other] = [new Chat(fleet, "chat", ada), new Chat(fleet, "other", ada)];
    const file = await as(ada).upload("contract");
    await chat.send(saying(file));
    const turn = await worker.next();
    const helper = await fleet.worker({ agent: await fleet.agent({ capabilities: [`${fleet.capability}-help`] }) });
    await delegate(worker, turn, { capability: `${fleet.capability}-help`, input: { file } });
    const child = await helper.next();
    assert.equal(await as(helper.agent).status(file), 200);
    const report = await as(helper.agent).upload("report");
    await act(helper, "complete", child, { output: { report } });
    await write(worker, turn, partFor(report));
    const notes = await as(worker.agent).upload("notes", { task_id: turn.task.id });
    const tooMany = await as(worker.agent).tryUpload("more", { task_id: turn.task.id });
    assert.equal(tooMany.error.details.limit, 3);
    await act(worker, "complete", turn);
    assert.deepEqual(await fleet.ok(fleet.client, `GET /${turn.task.id}/files`), [file, report, notes]);
    assert.equal(String(await as(ada).read(report)), "report");
    assert.equal((await as(ada).ask("DELETE", `/${file.id}`)).error.code, "ERASURE_BLOCKED");

    await other.send(saying(file));
    await chat.ok("DELETE");
    const rowsOf = (...files) =>
      query(world.server, `SELECT count(*) FROM files WHERE id IN (${files.map((one) => idIn(world.server, one))})`);
    assert.deepEqual([await rowsOf(notes), await rowsOf(file)], ["0", "1"]);
    // The helper has uploaded its report as its own. The job deletes that, or else the helper's next deletion.
    await as(helper.agent).ask("DELETE", `/${(await as(helper.agent).upload("spare")).id}`);
    assert.equal(await rowsOf(report), "0");
    await other.ok("DELETE");
    assert.equal(await rowsOf(file), "0");
  });

  test("stay for a retry that continues from steps, when the failed task is deleted", async () => {
    const { fleet, worker, as } = await working();
    await fleet.give();
    const claim = await worker.next();
    const file = await as(worker.agent).upload("draft", { task_id: claim.task.id });
    const record = { number: 1, revision: 1, key: "/a", kind: "step", name: "a", status: "completed", result: file };
    await act(worker, "renew", claim, { records: [record] });
    await act(worker, "fail", claim, { error: "Lost.", retry: false });
    await fleet.ok(fleet.client, `POST /${claim.task.id}/retry`);
    await fleet.ok(fleet.client, `DELETE /${claim.task.id}`);
    await write(worker, await worker.next(), partFor(file));
    assert.equal(String(await as(fleet.client).read(file)), "draft");
  });

  test("stay with the other tasks of a chain of retries, which a deletion names", async () => {
    const { fleet, worker } = await working();
    const ids = [(await fleet.give()).id];
    for (const isRetried of [true, true, false]) {
      await act(worker, "fail", await worker.next(), { error: "Lost.", retry: false });
      if (isRetried) ids.push((await fleet.ok(fleet.client, `POST /${ids.at(-1)}/retry`)).id);
    }

    const [first, second, third] = ids;
    const { remaining_copies } = await fleet.ok(fleet.client, `DELETE /${second}`);
    assert.deepEqual(remaining_copies.toSorted(), [first, third].toSorted());
    const env = { MUSTER_URL: world.server.url, MUSTER_ADMIN_TOKEN: fleet.client.key };
    const { stderr } = await muster(["task", "delete", first], { env });
    assert.match(stderr, new RegExp(`delete them too: ${third}\n`));
    assert.deepEqual(await fleet.ok(fleet.client, `DELETE /${third}`), { removed: true });
  });

  test("that arrive inline are stored once, and released programs get what they sent", async () => {
    const { fleet, worker, as } = await working();
    const chat = new Chat(fleet);
    const bytes = randomBytes(300 * KIB);
    const sent = { url: dataUrl(bytes), media_type: "application/pdf", name: "a.pdf" };
    const small = { ...sent, url: dataUrl(randomBytes(10)) };
    const urlsIn = ({ message }) => message.parts.slice(1).map(({ url }) => url);
    const assertAsSent = (holder, where) => assert.ok(String(urlsIn(holder)) === String([sent.url, small.url]), where);
    const events = await chat.events();

    const turn = await chat.send(saying(sent, small), { key: "once" });
    const claim = await worker.next();
    assertAsSent(turn, "the answer");
    assertAsSent(claim.task.input, "the claim");
    assertAsSent((await fleet.show(turn)).input, "the task");
    assertAsSent((await fleet.ok(fleet.client, "GET"))[0].input, "the list of tasks");
    assertAsSent((await chat.turns())[0], "the list of turns");
    assertAsSent((await fleet.ok(worker.agent, `GET /${turn.id}/history`))[0], "the history");
    assertAsSent((await worker.push("task.history", { task_id: turn.id })).turns[0], "the history on a socket");
    await until("the event", () => events.events.length > 0);
    assertAsSent(events.events[0].data, "the event");
    assert.equal((await chat.send(saying(sent, small), { key: "once" })).id, turn.id);

    const id = claim.task.input.message.parts[1].file_id;
    assert.deepEqual(urlsIn((await chat.turns({ files: "reference" }))[0]), [`muster:file:${id}`, small.url]);
    assert.ok(bytes.equals(await as(worker.agent).read({ id })));

    const named = await fleet.agent();
    const listening = await fleet.line(named);
    await new Chat(fleet, "named").send(saying(sent, small), { provider_agent_id: named.id });
    assertAsSent((await listening.next("task.created")).task.input, "the notice to a named provider");
    assert.equal(await rowCount(world.server, `files WHERE client = ${idIn(world.server, fleet.client)}`), 1);
    assert.ok(Number(await query(world.server, "SELECT max(length(input)) FROM tasks")) < KIB);
  });

  test("are not had by a field or an address that a page has forged or kept", async () => {
    const { fleet, worker, as, ada } = await working();
    const file = await as(ada).upload("contract");
    const kept = { type: "file", media_type: "a/b", url: await as(ada).signed(file) };
    const forged = { ...kept, url: "data:,x", file_id: file.id };
    await new Chat(fleet).send({ parts: [kept, forged] }, { external_client: "ben" });
    const { task } = await worker.next();
    assert.deepEqual(task.input.message.parts, [kept, { ...kept, url: "data:,x" }]);
    assert.equal(await as(worker.agent).status(file, { task_id: task.id }), 404);
  });

  test("reach the recipient of a handoff, and the history of a task that is no turn", async () => {
    const { fleet, as } = await working();
    const [file, recipient] = [await as(fleet.client).upload("contract"), await fleet.agent()];
    const part = partFor(file);
    const payload = { task: { capability: fleet.capability, input: { order: 7, files: [part] } } };
    const body = { to_agent_id: recipient.id, type: "task_handoff", payload };
    await world.server.ok("POST", "/api/v1/messages", { key: fleet.client.key, body });
    const [task] = await fleet.ok(fleet.client, "GET");
    assert.equal(await as(recipient).status(file), 200);
    const [{ message }] = await fleet.ok(fleet.client, `GET /${task.id}/history`);
    assert.deepEqual(message.parts, [{ type: "data", name: "input", data: payload.task.input }, part]);
  });

  test("in a handoff's context reach its recipient, and stay as long as its task", async () => {
    const { fleet, as } = await working();
    const [file, recipient] = [await as(fleet.client).upload("brief"), await fleet.agent()];
    const foreign = await as(await fleet.agent()).upload("secret");
    const payload = { task: { capability: fleet.capability }, context: { files: [file, foreign].map(partFor) } };
    const body = { to_agent_id: recipient.id, type: "task_handoff", payload };
    await world.server.ok("POST", "/api/v1/messages", { key: fleet.client.key, body });
    assert.deepEqual([await as(recipient).status(file), await as(recipient).status(foreign)], [200, 404]);

    const { data } = await as(fleet.client).ask("DELETE", `/${file.id}`);
    assert.deepEqual(data.referenced_by, ["task"]);
  });

  test("go with their end user, also those that no task holds", async () => {
    const { fleet, as, ada, ben } = await working();
    const [adas, bens] = [await as(ada).upload("x"), await as(ben).upload("x")];
    const url = await as(ada).signed(adas);
    const erased = await world.server.ok("DELETE", "/api/v1/external-clients/ada", { key: fleet.client.key });
    assert.equal(erased.found, true);
    assert.deepEqual([(await fetch(url)).status, await as(ben).status(bens)], [404, 200]);
  });

  test("go in and come out of `muster run`", async (t) => {
    const { fleet, worker, as } = await working();
    const folder = await scratch();
    t.after(folder.remove);
    await writeFile(folder.file("in.txt"), "hello");
    const words = [
      "Shout",
      "--file",
      folder.file("in.txt"),
      "--save-to",
      folder.file("out"),
      "--url",
      world.server.url,
    ];
    const running = muster(["run", fleet.capability, ...words], { env: { MUSTER_CLIENT_KEY: fleet.client.key } });
    const claim = await worker.next();
    const [{ message }] = await fleet.ok(worker.agent, `GET /${claim.task.id}/history`);
    const loud = String(await as(worker.agent).read({ id: message.parts[1].url.split(":")[2] })).toUpperCase();
    await write(worker, claim, partFor(await as(worker.agent).upload(loud, { name: "../loud.txt" })));
    await act(worker, "complete", claim);
    const { code, stderr } = await running;
    assert.equal(code, 0, stderr);
    assert.deepEqual(await readdir(folder.file("out")), ["_loud.txt"]);
    assert.equal(await readFile(folder.file("out/_loud.txt"), "utf8"), "HELLO");
  });

  test("are reported if a worker reads them without `task_id` while it runs only other users' tasks", async () => {
    const { fleet, worker, as, ada, ben } = await working();
    const file = await as(ada).upload("contract");
    const warnings = () =>
      world.server.logs.split("\n").filter((line) => line.includes(file.id) && /task_id/.test(line));
    await new Chat(fleet, "ada", ada).send(saying(file));
    const adasTurn = await worker.next();
    const bensTurn = await new Chat(fleet, "ben", ben).send(`Read ${file.url}`);
    const bensClaim = await worker.next();
    await as(worker.agent).read(file);
    await act(worker, "complete", adasTurn);
    await as(worker.agent).read(file, { task_id: adasTurn.task.id });

    await as(worker.agent).read(file);
    await until("the warning", () => warnings().length > 0);
    await act(worker, "complete", bensClaim);
    await as(worker.agent).read(file);
    assert.equal(warnings().length, 1);
    assert.ok(warnings()[0].includes(bensTurn.id));
  });

  const passDays = (days) => world.server.advanceClock(days * DAY_MS + 60_000, { purge: true });
  const exists = async (file) => (await rowCount(world.server, `files WHERE id = ${idIn(world.server, file)}`)) === 1;

  test("stay while a schedule or a message refers to them", async () => {
    const { fleet, as } = await working();
    const [schedules, recipient, mine] = [new Schedules(fleet), await fleet.agent(), as(fleet.client)];
    const [replaced, scheduled, sent] = [await mine.upload("a"), await mine.upload("b"), await mine.upload("c")];
    const monthly = (input) => ({ every_ms: 30 * DAY_MS, task: { input } });
    await schedules.set("report", monthly(replaced));
    await schedules.set("report", monthly(scheduled));
    const foreign = await schedules.ask("PUT", "/other", schedules.body(monthly(await as(recipient).upload("d"))));
    assert.equal(foreign.error.code, "VALIDATION_ERROR");
    const body = { to_agent_id: recipient.id, type: "invoice", payload: { sent } };
    await world.server.ok("POST", "/api/v1/messages", { key: fleet.client.key, body });

    await passDays(2);
    assert.deepEqual([await exists(replaced), await mine.status(scheduled)], [false, 200]);
    assert.deepEqual([await as(recipient).status(sent), await as(recipient).status(scheduled)], [200, 404]);
    await schedules.ok("DELETE", "/report");
    await passDays(6);
    assert.deepEqual([await exists(scheduled), await exists(sent)], [false, false]);
  });

  test("stay, without being shared, while the middle of a text names them", async () => {
    const { fleet, worker, as } = await working();
    const [named, linked] = [await as(fleet.client).upload("a"), await as(fleet.client).upload("b")];
    const foreign = await as(await fleet.agent()).upload("c");
    const task = await fleet.give({ input: `Compare ${named.url} with ${foreign.url}.` });
    await fleet.ok(fleet.client, `POST /${task.id}/events`, { name: "scan", body: { url: `see ${linked.url}` } });
    const claim = await worker.next();
    assert.deepEqual([await as(worker.agent).status(named), await as(worker.agent).status(linked)], [404, 404]);
    await act(worker, "complete", claim);

    await passDays(2);
    assert.deepEqual(await Promise.all([named, linked, foreign].map(exists)), [true, true, false]);
    await fleet.ok(fleet.client, `DELETE /${task.id}`);
    assert.deepEqual(await Promise.all([named, linked].map(exists)), [false, false]);
  });

  test("stay, without being shared, while streamed text names them, even across chunks", async () => {
    const { fleet, worker, as } = await working();
    const upload = (text) => as(worker.agent).upload(text);
    const [whole, split, tagged, unnamed] = await Promise.all(["a", "b", "c", "d"].map(upload));
    const foreign = await as(await fleet.agent()).upload("e");
    const task = await fleet.give();
    const claim = await worker.next();
    await write(worker, claim, `See ${whole.url} or ${foreign.url}, and mus`, ...`${split.url}.`.match(/.{1,5}/g));
    await act(worker, "stream_chunk", claim, { content: "!", metadata: { source: tagged.url } });
    await act(worker, "complete", claim);
    assert.equal(await as(fleet.client).status(whole), 404);

    await passDays(2);
    const kept = await Promise.all([whole, split, tagged, unnamed, foreign].map(exists));
    assert.deepEqual(kept, [true, true, true, false, false]);
    await fleet.ok(fleet.client, `DELETE /${task.id}`);
    await passDays(0);
    assert.deepEqual(await Promise.all([whole, split].map(exists)), [false, false]);
  });

  test("stay while interleaved parts name them in pieces", async () => {
    const { fleet, worker, as } = await working();
    const [thought, called] = [await as(worker.agent).upload("a"), await as(worker.agent).upload("b")];
    await fleet.give();
    const claim = await worker.next();
    const [texts, calls] = [thought, called].map(({ url }) => url.match(/.{1,12}/g));
    for (const [index, text] of texts.entries()) {
      const call = { type: "tool_call", id: "c", name: "read", arguments: calls[index] };
      await write(worker, claim, { type: "reasoning", text }, call);
    }
    await act(worker, "complete", claim);

    await passDays(2);
    assert.deepEqual(await Promise.all([thought, called].map(exists)), [true, true]);
  });

  test("stay if a sub-agent or a resent chunk interrupts the reference", async () => {
    const { fleet, worker, as } = await working();
    const [own, relayed] = [await as(worker.agent).upload("a"), await as(worker.agent).upload("b")];
    await fleet.give();
    const claim = await worker.next();
    const [texts, others] = [own, relayed].map(({ url }) => url.match(/.{1,12}/g));
    for (const [index, content] of texts.entries()) {
      const chunk = { content, idempotency_key: `k${index}` };
      await act(worker, "stream_chunk", claim, chunk);
      await act(worker, "stream_chunk", claim, chunk);
      await write(worker, claim, { type: "text", parent: "sub", text: others[index] });
    }
    await act(worker, "complete", claim);

    await passDays(2);
    assert.deepEqual(await Promise.all([own, relayed].map(exists)), [true, true]);
  });

  test("stay wherever a part's reference is split", async () => {
    const { fleet, worker, as } = await working();
    await fleet.give();
    const claim = await worker.next();
    const files = [];
    for (const split of [0, 1, 7, 11, 12, 13]) {
      const file = await as(worker.agent).upload(String(split));
      const texts = [`my mum must see ${file.url.slice(0, split)}`, `${file.url.slice(split)}.`];
      await write(worker, claim, ...texts.map((text) => ({ type: "reasoning", text })));
      files.push(file);
    }
    await act(worker, "complete", claim);

    await passDays(2);
    assert.deepEqual(await Promise.all(files.map(exists)), Array(files.length).fill(true));
  });

  test("can be deleted while something refers to them, which the response says", async () => {
    const { fleet, as } = await working();
    const mine = as(fleet.client);
    const [needed, spare] = [await mine.upload("a"), await mine.upload("b")];
    await new Schedules(fleet).set("report", { every_ms: 30 * DAY_MS, task: { input: needed } });
    await fleet.give({ input: `Read ${needed.url}.` });

    const remove = async ({ id }) => (await mine.ask("DELETE", `/${id}`)).data;
    assert.deepEqual(await remove(needed), { removed: true, referenced_by: ["schedule", "task"] });
    assert.deepEqual(await remove(spare), { removed: true });
  });

  test("that an event, an answer or a step refers to reach the worker and a retry, and go with the task", async () => {
    const { fleet, worker, as } = await working();
    const [mine, workers] = [as(fleet.client), as(worker.agent)];
    const [sent, answered, named] = [await mine.upload("a"), await mine.upload("b"), await mine.upload("c")];
    const [draft, foreign] = [await workers.upload("d"), await as(await fleet.agent()).upload("e")];
    const task = await fleet.give();
    const record = { number: 1, revision: 1, key: "/a", kind: "step", name: "a", status: "completed", result: draft };
    await act(worker, "release", await worker.next(), { records: [record], questions: [{ id: "q", kind: "input" }] });
    await fleet.ok(fleet.client, `POST /${task.id}/events`, { name: "scan", body: { sent, foreign, text: named.url } });
    await fleet.ok(fleet.client, `POST /${task.id}/answers`, answers("q", answered));
    await act(worker, "fail", await worker.next(), { error: "Lost.", retry: false });
    assert.equal(await mine.status(draft), 404, "a step shares nothing with the client");

    await passDays(2);
    const { id: task_id } = await fleet.ok(fleet.client, `POST /${task.id}/retry`);
    await fleet.ok(fleet.client, `DELETE /${task.id}`);
    const claim = await worker.next();
    const statuses = await Promise.all([sent, answered, draft, named].map((file) => workers.status(file, { task_id })));
    assert.deepEqual(statuses, [200, 200, 200, 404]);
    assert.deepEqual([await exists(named), await exists(foreign)], [true, false]);

    await act(worker, "complete", claim);
    await fleet.ok(fleet.client, `DELETE /${task_id}`);
    assert.deepEqual([await exists(sent), await exists(answered), await exists(named)], [false, false, false]);
  });

  test("stay for the state of a conversation, which does not keep the file of a deleted turn", async () => {
    const { fleet, worker, as } = await working();
    const chat = new Chat(fleet);
    const [contract, notes] = [await as(fleet.client).upload("a"), await as(worker.agent).upload("b")];
    const first = await chat.send(saying(contract));
    await act(worker, "complete", await worker.next());
    await chat.send("And now?");
    const claim = await worker.next();
    await fleet.ok(worker.agent, `PUT /${claim.task.id}/state`, { state: { contract, notes: notes.url } });
    await act(worker, "complete", claim);

    await passDays(2);
    await fleet.ok(fleet.client, `DELETE /${first.id}`);
    assert.deepEqual([await exists(contract), await exists(notes)], [false, true]);
  });

  test("reach a cleanup, which keeps its input and its files after an erasure until it has completed", async () => {
    const { fleet, worker, as } = await working();
    const task = await fleet.give();
    const claim = await worker.next();
    const upload = (text) => as(worker.agent).upload(text, { task_id: task.id });
    const [file, report] = [await upload("a"), await upload("b")];
    const cleanup = { attempt: claim.attempt, step: "/a", capability: fleet.capability, input: { file } };
    await fleet.ok(worker.agent, `POST /${task.id}/cleanups`, cleanup);
    await act(worker, "complete", claim, { output: report });
    const cleaning = await worker.next();
    const status = (one) => as(worker.agent).status(one, { task_id: cleaning.task.id });
    assert.deepEqual([await status(file), await status(report)], [200, 200]);

    await fleet.ok(fleet.client, `DELETE /${task.id}`);
    await passDays(0);
    assert.deepEqual([await status(file), await exists(report)], [200, false]);
    await act(worker, "complete", cleaning);
    await passDays(0);
    const { status: ending, input } = await fleet.ok(worker.agent, `GET /${cleaning.task.id}`);
    assert.deepEqual([ending, input, await exists(file)], ["completed", null, false]);
  });
});
