// Claims, their clocks and their tries, on one node.

import assert from "node:assert/strict";
import { describe, test } from "node:test";
import { range } from "../harness/hosted-load.mjs";
import { becomes } from "../harness/hosted-world.mjs";
import { assertSound, credit, money } from "../harness/money.mjs";
import { assertOnTime, IS_EXACT } from "../harness/exact-times.mjs";
import { onQueues } from "../harness/queues.mjs";
import { sleep, until } from "../harness/server.mjs";
import { sized } from "../harness/size.mjs";
import { readByFetch } from "../harness/sse.mjs";
import { log } from "../harness/streams.mjs";

describe("claims", () => {
  const world = onQueues(["queue.grace_ms=300"]);
  const cash = async (agent) => (await money(world.server, agent)).map(Number);
  const funded = async () => {
    const fleet = await world.fleet();
    await credit(world.server, fleet.client, "10");
    return fleet;
  };

  /** Waits until a task of another queue has found its worker, so the dispatcher has had all that came before. */
  const dispatched = async () => {
    const other = await world.fleet();
    await other.give();
    await (await other.worker()).next();
  };

  test("a worker never has more tasks than slots, and zero slots drain it", async () => {
    const fleet = await world.fleet();
    const tasks = [];
    for (const n of range(10)) tasks.push(await fleet.give({ input: n }));
    assert.deepEqual(
      [tasks[2].provider_agent_id, tasks[2].attempt, tasks[2].audience, tasks[2].queue],
      [null, 0, "owner", { waiting: 3, workers: 0 }],
    );
    const worker = await fleet.worker({ slots: 2 });
    const [first, second] = [await worker.next(), await worker.next()];
    await dispatched();
    assert.deepEqual(
      [first.task.input, second.task.input, first.lease_expires_at, worker.all("task.assigned")],
      [0, 1, null, []],
    );
    assert.deepEqual(await worker.say("complete", first), {});
    const third = await worker.next();
    await worker.push("work.ready", { slots: 0, holding: [{ task_id: second.task.id, attempt: 1 }] });
    assert.deepEqual(await worker.next("task.revoked"), { task_id: third.task.id, attempt: 1, reason: "released" });
    await worker.say("complete", second);
    await dispatched();
    assert.deepEqual(worker.all("task.assigned"), []);
  });

  test("progress and renewals keep a claim, and silence ends it", async () => {
    const fleet = await world.fleet();
    const [worker, task] = [await fleet.worker(), await fleet.give()];
    const claim = await worker.next();
    const [next, channel] = [await fleet.worker(), await fleet.line(worker.agent, { topic: `task:${task.id}` })];
    const stepMinutes = sized(4, 1);
    for (let minute = 0; minute < 120; minute += stepMinutes) {
      await world.advance(stepMinutes * 60_000);
      assert.equal(
        (await (minute < 60 ? channel.push("progress", { percent: minute }) : worker.say("renew", claim))).reason,
        undefined,
      );
      if ((minute + stepMinutes) % 60 === 0) await sleep(1_200);
    }
    assert.deepEqual([(await fleet.show(task)).attempt, worker.all("task.revoked")], [1, []]);
    await world.advance(600_000);
    assert.deepEqual(await worker.next("task.revoked"), { task_id: task.id, attempt: 1, reason: "silent" });
    assert.equal((await next.next()).attempt, 2);
    await channel.next("phx_close");
  });

  test("a claim does not expire for silence while it waits for the client's answer", async () => {
    const fleet = await world.fleet();
    const [client, worker, task] = [await fleet.line(fleet.client), await fleet.worker(), await fleet.give()];
    await worker.say("renew", await worker.next(), { input_needed: true, message: "Which year?" });
    const { task: asks } = await client.next("task.input_needed");
    assert.deepEqual([asks.status, asks.input_needed, asks.progress_message], ["in_progress", true, "Which year?"]);
    await world.advance(3_600_000);
    await sleep(1_200);
    await fleet.ok(fleet.client, `POST /${task.id}/messages`, { content: "1999" });
    assert.equal((await worker.next("new_message")).payload.content, "1999");
    assert.deepEqual([(await fleet.show(task)).input_needed, worker.all("task.revoked")], [false, []]);
    await world.advance(600_000);
    await worker.next("task.revoked");
  });

  test("of two workers that complete, one is paid", async () => {
    const fleet = await funded();
    const [one, two, { id }] = [await fleet.agent(), await fleet.agent(), await fleet.give({ price: "2" })];
    const online = await fleet.line(one);
    await fleet.ok(one, "POST /claim");
    await world.advance(60_000);
    assert.equal((await fleet.ok(two, "POST /claim", { wait_ms: 30_000 }))[0].attempt, 2);
    assert.equal((await online.next("task.revoked")).reason, "lease");
    const { status, error } = await fleet.ask(one, `PUT /${id}/complete`, { attempt: 1, output: "one" });
    assert.deepEqual([status, error.code, error.details.attempt], [409, "CLAIM_LOST", 2]);
    assert.equal(await fleet.refusal(one, `POST /${id}/chunk`, { attempt: 2, content: "x" }), "CLAIM_LOST");
    assert.equal(await fleet.refusal(two, `PUT /${id}/complete`), "CLAIM_REQUIRED");
    assert.equal((await fleet.ok(two, `PUT /${id}/complete`, { attempt: 2, output: "two" })).output, "two");
    assert.equal(await fleet.refusal(one, `PUT /${id}/complete`, { attempt: 1 }), "TASK_NOT_ACTIVE");
    assert.deepEqual(await Promise.all([fleet.client, one, two].map(cash)), [
      [8, 0],
      [0, 0],
      [2, 0],
    ]);
    const timeline = await fleet.ok(fleet.client, `GET /${id}/timeline`);
    assert.deepEqual(
      timeline.map(({ event }) => event.slice(5)),
      ["created", "claimed", "requeued", "claimed", "completed"],
    );
  });

  test("a late result counts if nobody has claimed since", async () => {
    const fleet = await funded();
    const [agent, task] = [await fleet.agent(), await fleet.give({ price: "2" })];
    await fleet.ok(agent, "POST /claim");
    await world.advance(60_000);
    assert.equal((await fleet.reaches(task, "pending")).tries, 1);
    const done = await fleet.ok(agent, `PUT /${task.id}/complete`);
    assert.deepEqual(
      [done.status, done.attempt, done.tries, done.provider_agent_id, await cash(agent)],
      ["completed", 1, 0, agent.id, [2, 0]],
    );
  });

  test("a task that kills each worker is a dead letter, and can be given again", async () => {
    const fleet = await funded();
    const [task, killed] = [await fleet.give({ price: "2", tries_max: 2, input: "poison" }), []];
    const does = (_, line) => line.close(killed.push(line.agent.id));
    for (const _ of range(2)) await fleet.worker({ does });
    const { error, escrow } = await fleet.reaches(task, "failed");
    assert.deepEqual(
      [error.type, escrow, error.details.tries.map((used) => used.agent_id)],
      ["tries_exhausted", "refunded", killed],
    );
    assert.match(error.message, new RegExp(`${killed[1]} \\(last seen at 20.*lost its connection`));
    const listed = async (who) => (await world.server.ok("GET", "/api/v1/tasks/dead-letters", who)).map(({ id }) => id);
    assert.deepEqual(
      [await listed(fleet.client), await listed(fleet.owner), await listed(await fleet.agent())],
      [[task.id], [task.id], []],
    );
    const again = await fleet.ok(fleet.client, `POST /${task.id}/retry`);
    assert.deepEqual(
      [again.retry_of, again.input, again.tries, await cash(fleet.client)],
      [task.id, "poison", 0, [8, 2]],
    );
    assert.deepEqual([(await fleet.show(task)).status, await listed(fleet.client)], ["failed", []]);
    assert.equal(await fleet.refusal(fleet.client, `POST /${again.id}/retry`), "TASK_NOT_ACTIVE");
  });

  test("a release costs no try, and each failure waits longer", async () => {
    const fleet = await world.fleet();
    const [client, worker, task] = [
      await fleet.line(fleet.client),
      await fleet.worker(),
      await fleet.give({ tries_max: 9 }),
    ];
    for (const _ of range(10)) {
      await worker.say("release", await worker.next(), { delay_ms: 0, reason: "429" });
      const told = await client.next("task.requeued");
      assert.deepEqual([told.reason, told.message, told.task.tries], ["released", "429", 0]);
    }
    for (const [ms, retry_in_ms] of [[2_000], [4_000], [8_000], [50_000, 50_000]]) {
      await worker.say("fail", await worker.next(), { error: "no luck", retry_in_ms });
      const told = await client.next("task.requeued");
      const waits = Date.parse(told.retry_at) - Date.parse(told.task.updated_at);
      assert.ok(Math.abs(waits - ms) <= (retry_in_ms ? 0 : ms / 5) + 50, `${waits} for ${ms}`);
      if (ms >= 8_000) assert.equal((await worker.push("task.claim", { task_id: task.id })).reason, "task_taken");
      await world.advance(waits);
    }
    await worker.say("release", await worker.next());
    await dispatched();
    assert.deepEqual(worker.all("task.assigned"), []);
    await world.advance(30_000);
    await worker.say("fail", await worker.next(), { error: { type: "hopeless" }, retry: false });
    assert.deepEqual(
      [(await client.next("task.failed")).task.error, await fleet.ok(fleet.client, "GET /dead-letters")],
      [{ type: "hopeless" }, []],
    );
  });

  test("the deadline ends a task in each open state", async () => {
    const fleet = await funded();
    const [worker, terms] = [await fleet.worker(), { price: "1", deadline_ms: IS_EXACT ? 2_000 : 60_000 }];
    const tasks = [await fleet.give(terms), await fleet.give(terms), await fleet.give({ ...terms, delay_ms: 600_000 })];
    tasks.push(await fleet.give({ ...terms, provider_agent_id: (await fleet.agent()).id }));
    const reader = await world.connections.reader(world.server, fleet.client, tasks[1]);
    await worker.next();
    if (!IS_EXACT) await world.advance(terms.deadline_ms);
    for (const task of tasks) {
      const { error, completed_at, deadline_at } = await fleet.reaches(task, "failed");
      const late = Date.parse(completed_at) - Date.parse(deadline_at);
      assert.equal(error.type, "deadline_exceeded");
      assert.ok(late >= 0, `${-late} ms early`);
      assertOnTime(late, 1_000);
    }
    assert.deepEqual([(await worker.next("task.revoked")).reason, await cash(fleet.client)], ["deadline", [10, 0]]);
    await becomes(() => reader.ends.map(({ event }) => event), ["stream.error"]);
  });

  for (const resume of [false, true]) {
    test(`a second attempt ${resume ? "goes on behind the first" : "begins its output anew"}`, async () => {
      const fleet = await world.fleet();
      const task = await fleet.give();
      const [reader, topic] = [await world.connections.reader(world.server, fleet.client, task), `task:${task.id}`];
      reader.channel.on("stream.restart", () => reader.chunks.splice(0));
      const client = await fleet.line(fleet.client, { topic });
      for (const [n, content] of ["first", "second"].entries()) {
        const worker = await fleet.worker();
        const [claim, channel] = [await worker.next(), await fleet.line(worker.agent, { topic })];
        assert.deepEqual([claim.last_seq, claim.checkpoint], n ? [2, { seq: 0, state: "first" }] : [0, null]);
        assert.equal(
          (await channel.push("output_stream", { seq: resume ? n : 0, chunk: content, resume })).reason,
          undefined,
        );
        await channel.push("checkpoint", { seq: n, state: content });
        worker.say("stream_chunk", claim, { content, resume, idempotency_key: "0" });
        worker.say("stream_chunk", claim, { content: "." });
        assert.deepEqual(await worker.say(n ? "complete" : "release", claim), {});
      }
      await becomes(() => [reader.text(), reader.ends.length], [resume ? "first.second." : "second.", 1]);
      const late = await readByFetch(world.server, fleet.client, task, { after: 2 });
      await until("the stream has ended", () => late.ended);
      assert.deepEqual(
        [late.named("stream.restart").map(({ data }) => data), late.seqs()],
        [resume ? [] : [{ attempt: 2, after_seq: 2 }], [3, 4]],
      );
      const output = ({ heard }) =>
        heard.filter(({ event }) => event.startsWith("output")).map(({ payload }) => payload.chunk ?? payload.attempt);
      const back = await fleet.line(fleet.client, { topic, params: { replay: true, output_after_seq: 0 } });
      await becomes(
        () => [output(client), output(back)],
        resume
          ? [["first", "second"], ["second"]]
          : [
              ["first", 2, "second"],
              [2, "second"],
            ],
      );
    });
  }

  test("a task that is cancelled in mid-stream ends for its reader behind what is stored", async () => {
    const fleet = await world.fleet();
    const worker = await fleet.worker();
    for (const _ of range(sized(3, 10))) {
      const [task, claim] = [await fleet.give(), await worker.next()];
      const reader = await world.connections.reader(world.server, fleet.client, task);
      const writers = range(8).map(async () => {
        while ((await worker.say("stream_chunk", claim, { content: "x" })).seq);
      });
      await Promise.all([...writers, fleet.ok(fleet.client, `POST /${task.id}/cancel`)]);
      await until("the end", () => reader.ends.length > 0);
      assert.deepEqual(
        [reader.errors, reader.ends[0].after],
        [[], (await log(world.server, fleet.client, task)).length],
      );
    }
  });

  test("a price in review is paid when the client accepts, or its time is over", async () => {
    const fleet = await funded();
    const { agent } = await fleet.worker({ does: (claim, line) => line.say("complete", claim) });
    const tasks = [
      await fleet.give({ price: "1", review_ms: 60_000 }),
      await fleet.give({ price: "2", review_ms: 60_000 }),
    ];
    for (const task of tasks) assert.equal((await fleet.reaches(task, "completed")).escrow, "held");
    for (const _ of range(2))
      assert.equal((await fleet.ok(fleet.client, `POST /${tasks[0].id}/accept`)).escrow, "released");
    assert.deepEqual(await cash(agent), [1, 0]);
    await world.advance(60_000);
    await becomes(() => cash(agent), [3, 0]);
    await assertSound(world.server);
  });

  test("sockets under one key share the tasks that name their agent", async () => {
    const fleet = await world.fleet();
    const agent = await fleet.agent();
    const [plain, client] = [await fleet.line(agent), await fleet.line(fleet.client)];
    const does = (claim, line) =>
      claim.task.input && claim.attempt === 1 ? line.close() : line.say("complete", claim);
    const pool = [await fleet.worker({ agent, does }), await fleet.worker({ agent, does })];
    const count = sized(25, 100);
    const tasks = await Promise.all(
      range(count).map(() => fleet.give({ provider_agent_id: agent.id, capability: "any text" })),
    );
    await becomes(() => [client.all("task.completed").length, plain.all("task.created").length], [count, count]);
    const done = pool.map((line) => line.all("task.assigned").map(({ task }) => task.id));
    assert.deepEqual(done.flat().sort(), tasks.map(({ id }) => id).sort());
    assert.ok(done.every(({ length }) => length > 0));
    const fatal = await fleet.reaches(await fleet.give({ provider_agent_id: agent.id, input: "fatal" }), "completed");
    assert.deepEqual(
      [fatal.attempt, client.all("task.requeued"), pool.flatMap((line) => line.all("task.created"))],
      [2, [], []],
    );
  });

  test("a process of a pool that has given a task up cannot touch it by leaving the attempt out", async () => {
    const fleet = await world.fleet();
    const first = await fleet.worker();
    const task = await fleet.give({ provider_agent_id: first.agent.id });
    await first.say("release", await first.next());
    assert.equal((await first.say("stream_chunk", { task }, { content: "late" })).reason, "claim_lost");
    const second = await fleet.worker({ agent: first.agent });
    await second.next();
    assert.equal((await first.say("fail", { task }, { error: "revoked" })).reason, "claim_required");
    assert.deepEqual(await second.say("complete", { task }), {});
  });

  test("a task that names its provider has no lease and no delay, unless it asks for them", async () => {
    const fleet = await world.fleet();
    const [agent, other] = [await fleet.agent(), await fleet.agent()];
    const [provider, named] = [await fleet.line(agent), { provider_agent_id: agent.id }];
    const [plain, leased] = [
      await fleet.give({ ...named, priority: 7 }),
      await fleet.give({ ...named, lease_ms: 60_000, tries_max: 2 }),
    ];
    const delayed = await fleet.give({ ...named, delay_ms: 90_000 });
    for (const task of [plain, leased]) await fleet.ok(agent, `POST /${task.id}/chunk`, { content: "a" });
    const told = () => provider.all("task.created").map(({ task }) => task.id);
    await world.advance(60_000);
    await becomes(told, [plain.id, leased.id, leased.id]);
    await fleet.ok(agent, `POST /${leased.id}/chunk`, { content: "b" });
    await world.advance(6 * 86_400_000);
    await fleet.reaches(leased, "failed");
    await becomes(() => told().slice(3), [delayed.id]);
    await fleet.ok(fleet.client, `POST /${delayed.id}/reassign`, { provider_agent_id: other.id });
    assert.equal(await fleet.refusal(agent, `PUT /${delayed.id}/complete`), "NOT_FOUND");
    assert.equal((await fleet.ok(other, `PUT /${delayed.id}/fail`, { reason: "no" })).status, "failed");
    assert.deepEqual(await provider.say("fail", { task: plain }, { error: "no" }), {});
    const ended = await fleet.show(plain);
    assert.deepEqual([ended.error_reason, ended.attempt], ["no", 1]);
  });

  test("a node that starts again gives out what its sockets held", async () => {
    const fleet = await world.fleet();
    await world.server.kill();
    await world.server.startAgain();
    await fleet.give();
    await (await fleet.worker()).next();
    await world.server.kill();
    await world.server.startAgain();
    assert.equal((await (await fleet.worker()).next()).attempt, 2);
  });

  test("a worker must say whether an earlier attempt's output stays, if the node has forgotten the stream", async () => {
    const fleet = await world.fleet();
    const task = await fleet.give();
    const first = await fleet.worker();
    const claim = await first.next();
    await first.say("stream_chunk", claim, { content: "half a sent" });
    await first.push("work.ready", { slots: 0 });
    await first.say("release", claim);
    await world.server.stop();
    await world.server.startAgain();

    const second = await fleet.worker();
    const next = await second.next();
    assert.equal((await second.say("complete", next)).reason, "invalid_payload");
    await second.say("stream_chunk", next, { part: { type: "step" } });
    assert.deepEqual(await second.say("complete", next), {});
    await fleet.reaches(task, "completed");
  });
});
