// Waits and conversations whose clients and workers are at three nodes.

import assert from "node:assert/strict";
import { describe, test } from "node:test";
import { onCluster } from "../harness/cluster.mjs";
import {
  act,
  answers,
  approval,
  Chat,
  chunksOf,
  delegate,
  idsOf,
  partOf,
  shout,
  textOf,
  write,
} from "../harness/conversations.mjs";
import { inBatches, range } from "../harness/hosted-load.mjs";
import { becomes } from "../harness/hosted-world.mjs";
import { Fleet } from "../harness/queues.mjs";
import { sleep, until } from "../harness/server.mjs";
import { sized } from "../harness/size.mjs";
import { sagaOf } from "../harness/undos.mjs";

const RACES = sized(5, 200);

describe("conversations on a cluster", () => {
  const world = onCluster({ balancer: false });
  const newFleet = () => Fleet.make(world.one, world.open);
  const at = (n) => ({ at: world.nodes[n % 3] });

  test("a turn waits for its sticky worker at another node, until that disconnects", async () => {
    const fleet = await newFleet();
    const [chat, ready] = [new Chat(fleet), { name: "first", sticky_ms: 600_000 }];
    const first = await fleet.worker({ ...ready, does: shout, ...at(1) });
    await chat.exchange("one");
    const second = await fleet.worker({ name: "second", ...at(2) });
    for (const n of range(3)) await fleet.reaches(await chat.send("more", {}, at(n)), "completed");
    await first.push("work.ready", { ...ready, slots: 0 });
    const last = await chat.send("last", {}, at(2));
    first.close();
    const { task, moved } = await second.next();
    assert.deepEqual([task.id, moved], [last.id, true]);
  });

  test("exactly the accepted cleanups run when deferring, completing and cancelling race at three nodes", async () => {
    const fleet = await newFleet();
    const [worker, agent] = [await fleet.worker(), await fleet.agent({ capabilities: ["release"] })];
    const cleaner = await fleet.worker({
      agent,
      slots: 5,
      does: (claim, line) => line.say("complete", claim),
      ...at(2),
    });
    const accepted = [];
    for (const n of range(RACES)) {
      const { id } = await new Chat(fleet).send("Hi");
      const claim = await worker.next();
      const defer = async (step, node) => {
        const body = { step, input: step, capability: "release" };
        const { error } = await fleet.ask(worker.agent, `POST /${id}/cleanups`, body, at(node));
        if (error) assert.equal(error.code, "TASK_NOT_ACTIVE");
        else accepted.push(step);
      };
      await defer(`early ${n}`, n);
      await Promise.all([
        ...range(3).map((node) => defer(`late ${n} ${node}`, node)),
        fleet.ask(fleet.client, `POST /${id}/cancel`, {}, at(1)),
        sleep(n % 10).then(() => worker.say("complete", claim)),
      ]);
    }
    await becomes(() => cleaner.all("task.assigned").length, accepted.length);
    assert.deepEqual(
      cleaner
        .all("task.assigned")
        .map(({ task }) => task.input)
        .sort(),
      accepted.sort(),
    );
  });

  test("an undo runs between its step and the retry", async () => {
    const saga = await sagaOf(await newFleet(), { at });
    const claim = await saga.claimed();

    await saga.begin(claim, 1, "charge");
    await saga.cancel(claim.task);
    const retry = (await saga.retry(claim.task)).data;
    assert.ok(await saga.isWaiting(retry.waiting_for_cleanup.task_id));
    await saga.post(claim, "stopped", { results: [{ step: "/step:charge#1", result: 7 }] });
    assert.ok(await saga.isWaiting(retry.id));
    assert.equal((await saga.undo()).result, 7);
    assert.equal((await saga.worker.next()).task.id, retry.id);
  });

  test("of two answers at two nodes, one wins", async () => {
    const fleet = await newFleet();
    const worker = await fleet.worker();
    for (const n of range(RACES)) {
      const task = await fleet.give();
      const reader = await world.connections.reader(world.two, fleet.client, task);
      await act(worker, "release", await worker.next(), { questions: [approval("q")] });
      const replies = await Promise.all(
        [0, 1].map((side) =>
          fleet.ask(fleet.client, `POST /${task.id}/answers`, answers("q", side === 0), at(n + side)),
        ),
      );
      assert.deepEqual(replies.map(({ status }) => status).sort(), [200, 409]);
      const valuesOf = (chunks) =>
        chunks
          .map(partOf)
          .filter(({ type }) => type === "answer")
          .map(({ value }) => value);
      assert.deepEqual(valuesOf(await chunksOf(fleet, task, at(n + 2))), [replies[0].status === 200]);
      await becomes(() => valuesOf(reader.chunks), [replies[0].status === 200]);
      await act(worker, "complete", await worker.next());
      reader.socket.disconnect();
    }
  });

  test("ten turns at once form one chain and never overlap; ten with one key are one", async () => {
    const fleet = await newFleet();
    const [chat, steps] = [new Chat(fleet), []];
    async function does(claim, line) {
      steps.push(claim.task.id);
      await sleep(20);
      steps.push(claim.task.id);
      await shout(claim, line);
    }
    await inBatches(3, (n) => fleet.worker({ ...at(n), slots: 5, does }));
    for (const turn of await Promise.all(range(10).map((n) => chat.send(`${n}`, {}, at(n)))))
      await fleet.reaches(turn, "completed");
    assert.deepEqual([steps.length, steps], [20, (await chat.turns()).flatMap(({ id }) => [id, id])]);

    const replies = await Promise.all(
      range(10).map((n) => new Chat(fleet, "keyed").trySend("once", { key: "k" }, at(n))),
    );
    assert.deepEqual(replies.map(({ status }) => status).sort(), [...Array(9).fill(200), 201]);
    assert.equal(new Set(replies.map(({ data }) => data.id)).size, 1);
  });

  test("a steering message that races the end is taken, becomes a turn, or is refused", async () => {
    const fleet = await newFleet();
    const worker = await fleet.worker({ at: world.two });
    for (const n of range(RACES)) {
      const chat = new Chat(fleet, `c${n}`);
      const { id } = await chat.send("a");
      const claim = await worker.next();
      const steering = sleep((n % 5) * 8).then(() =>
        fleet.ask(fleet.client, `POST /${id}/messages`, { content: "b" }, at(n)),
      );
      await sleep((n % 3) * 10);
      for (const message of await fleet.ok(worker.agent, `GET /${id}/messages`))
        await write(worker, claim, { type: "message", id: message.id, text: "b" });
      await act(worker, "complete", claim);
      const [{ status }, [turn, next]] = [await steering, await chat.turns()];
      assert.equal(
        [turn.parts.length > 0, next, status === 409].filter(Boolean).length,
        1,
        JSON.stringify([status, turn, next]),
      );
      if (next) await act(worker, "complete", await worker.next());
    }
  });

  test("a device that resumes at another node learns every turn that changed", async () => {
    const fleet = await newFleet();
    const [chat, worker] = [new Chat(fleet), await fleet.worker()];
    const before = await chat.events({ at: world.two });
    const [, running] = [await chat.send("a"), await chat.send("b")];
    await shout(await worker.next(), worker);
    const claim = await worker.next();
    const { version } = await chat.ok("GET");
    await becomes(() => before.events.at(-1)?.id, `${version}`);
    before.close();
    await shout(claim, worker);
    const asking = await chat.send("c");
    await act(worker, "release", await worker.next(), { questions: [approval("q")] });

    const after = await chat.events({ at: world.three, lastEventId: version });
    const seen = () => after.events.map(({ data }) => [data.id, data.status, idsOf(data.questions)]);
    await becomes(seen, [
      [running.id, "completed", []],
      [asking.id, "pending", ["q"]],
    ]);
    await chat.ok("POST /stop");
    await becomes(() => seen().at(-1), [asking.id, "cancelled", []]);
  });

  test("a deleted conversation is in no node's memory", async () => {
    const fleet = await newFleet();
    await fleet.worker({ at: world.two, does: shout });
    const chat = new Chat(fleet);
    const { id } = await chat.exchange("secret");
    const read = (route) =>
      inBatches(3, async (n) =>
        /secret/i.test((await fleet.ask(fleet.client, `GET /${id}${route}`, undefined, at(n))).text),
      );
    assert.deepEqual(await read("/stream"), [true, true, true]);
    await chat.ok("DELETE");
    for (const route of ["/stream", "", "/history"]) assert.deepEqual(await read(route), [false, false, false], route);
  });

  test("a parent wakes when its last child ends at the moment it parks", async () => {
    const fleet = await newFleet();
    const capability = `${fleet.capability}-child`;
    const parent = await fleet.worker({ at: world.two });
    const child = await fleet.worker({ at: world.three, agent: await fleet.agent({ capabilities: [capability] }) });
    for (const n of range(RACES)) {
      await fleet.give();
      const claim = await parent.next();
      const tasks = [(await delegate(parent, claim, { capability })).id];
      const ofChild = await child.next();
      await Promise.all([
        act(parent, "release", claim, { tasks }),
        sleep(n % 5).then(() => act(child, "complete", ofChild)),
      ]);
      await act(parent, "complete", await parent.next());
    }
  });

  test("a first chunk that arrives while its task's end commits is refused", async () => {
    const [fleet, { postgres }] = [await newFleet(), world.cluster];
    const worker = await fleet.worker({ at: world.two });
    // Holds the commit of a cancellation for as long as the table `gate` has a row.
    await postgres.query(`CREATE TABLE gate (one int);
      CREATE FUNCTION slow() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN WHILE EXISTS (SELECT FROM gate) LOOP PERFORM pg_sleep(0.05); END LOOP; RETURN NULL; END $$;
      CREATE CONSTRAINT TRIGGER slow AFTER UPDATE OF status ON tasks INITIALLY DEFERRED FOR EACH ROW WHEN (NEW.status = 'cancelled') EXECUTE FUNCTION slow()`);
    const someBackend = async (condition) =>
      (await postgres.query(`SELECT 1 FROM pg_stat_activity WHERE datname = current_database() AND ${condition}`))
        .length > 0;
    for (const terms of [{}, { provider_agent_id: worker.agent.id }]) {
      const [task, claim] = [await fleet.give(terms), await worker.next()];
      await postgres.query("INSERT INTO gate VALUES (1)");
      const ending = fleet.ok(fleet.client, `POST /${task.id}/cancel`);
      await until("the end commits", () => someBackend("wait_event = 'PgSleep'"));
      let isAnswered = false;
      const writing = worker.say("stream_chunk", claim, { content: "late" }).finally(() => (isAnswered = true));
      await until("the chunk waits or is answered", () => isAnswered || someBackend("wait_event_type = 'Lock'"));
      await postgres.query("DELETE FROM gate");
      const [{ seq }] = await Promise.all([writing, ending]);
      assert.equal(seq, undefined);
      assert.deepEqual(await chunksOf(fleet, task), []);
    }
    await postgres.query("DROP TRIGGER slow ON tasks");
  });

  test("an interruption is finished by the others when its node dies", async () => {
    const [fleet, { postgres }] = [await newFleet(), world.cluster];
    const [chat, worker] = [new Chat(fleet), await fleet.worker({ slots: 2 })];
    const first = await chat.send("a");
    await write(worker, await worker.next(), "half");
    // Holds the node between the commit of the new turn and the cancellation of the old one.
    await postgres.query(`CREATE TABLE hold AS SELECT 1 AS one;
      CREATE FUNCTION hold() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN WHILE EXISTS (SELECT FROM hold) LOOP PERFORM pg_sleep(0.05); END LOOP; RAISE 'too late'; END $$;
      CREATE TRIGGER hold BEFORE UPDATE ON tasks FOR EACH ROW WHEN (NEW.status = 'cancelled') EXECUTE FUNCTION hold()`);
    const sending = chat.trySend("b", { if_busy: "interrupt" }, { at: world.three }).catch(() => undefined);
    await until("the turn is stored", async () => (await chat.ok("GET")).head_task_id !== first.id);
    await Promise.all([world.three.kill(), sending]);
    await postgres.query("DELETE FROM hold");
    await postgres.query("DROP TRIGGER hold ON tasks");
    await shout(await worker.next(), worker);
    assert.deepEqual(
      (await chat.turns()).map((turn) => [textOf(turn), turn.error?.type]),
      [
        ["half", "superseded"],
        ["B", undefined],
      ],
    );
    await world.cluster.restart(world.three.name);
  });

  test("a task sleeps through a restart of all nodes", async () => {
    const fleet = await newFleet();
    const [worker, task] = [await fleet.worker(), await fleet.give({ tries_max: 1 })];
    const claim = await worker.next();
    // Without a slot this worker cannot take the task again, however early that wakes.
    await worker.push("work.ready", { slots: 0 });
    await act(worker, "release", claim, { sleep_ms: 3_000 });
    worker.close();
    await Promise.all(world.nodes.map((node) => node.kill()));
    await Promise.all(world.nodes.map(({ name }) => world.cluster.restart(name)));
    const next = await fleet.worker({ agent: worker.agent, at: world.two });
    assert.equal((await next.next()).task.id, task.id);
  });
});
