// What hosted agents leave to Muster: timers, their database, and calls to each other.

import assert from "node:assert/strict";
import { describe, test } from "node:test";
import { getAgentByName, host } from "muster-agents";
import { assertOnTime } from "../harness/exact-times.mjs";
import { becomes, SMALL, World } from "../harness/hosted-world.mjs";
import { until } from "../harness/server.mjs";
import { sized } from "../harness/size.mjs";
import { HOUR_MS } from "../harness/time.mjs";

/** A stub, as a web server would have it: by a link that hosts nothing. */
function stubOf(world, className, name, options) {
  const link = host({}, { url: world.server.url, key: world.agent.key });
  world.atEnd(() => link.close());
  return getAgentByName(className, name, options);
}

const payloads = async (clock) => (await clock.notes()).map(({ payload }) => payload);

async function worldOfTest(t, set = []) {
  const world = await World.ofTest(t, [...SMALL, ...set]);
  await world.host("durable.mjs");
  return world;
}

/** Kills the host, and waits until the next has started the instance: a call before that may be interrupted. */
async function replaceHost(world, className, name) {
  await world.hosting.kill();
  await world.host("durable.mjs");
  await world.ready(className, name);
}

// Several tests start a node and hosts of their own, which would starve each other if all began at once.
describe("timers, calls and databases of hosted agents", { concurrency: 2 }, () => {
  const world = World.ofSuite(() => world.host("durable.mjs"));

  test("date, delay, cron and interval run after host and Muster were killed, and onStart doubles no cron", async (t) => {
    const own = await worldOfTest(t, ["drills.enabled=true"]);
    const before = await stubOf(own, "Clock", "recovering");
    await before.scheduleEvery(3_600, "note", "interval");
    await before.schedule(3_600, "note", "delayed");
    await before.scheduleAt(Date.now() + HOUR_MS, "scheduled");
    await Promise.all([own.hosting.kill(), own.server.kill()]);
    const killed = Date.now();
    await own.server.startAgain();
    await own.host("durable.mjs");
    const clock = await stubOf(own, "Clock", "recovering");
    const runs = async (kind) => {
      const run = await until(`${kind} runs`, async () =>
        (await clock.notes()).find(({ payload, at }) => payload === kind && at > killed),
      );
      assert.equal(run.type, kind);
    };
    await runs("cron");
    assert.deepEqual([...new Set(await payloads(clock))], ["cron"], "nothing runs early");
    await own.server.advanceClock(HOUR_MS);
    const due = Date.now();
    for (const kind of ["interval", "delayed", "scheduled"]) await runs(kind);
    assertOnTime(Date.now() - due, 2_000);
    assert.deepEqual((await clock.getSchedules()).map(({ type }) => type).sort(), ["cron", "interval"]);
  });

  test("a method that throws is tried three times, then goes to onError; an interval goes on", async () => {
    const clock = await stubOf(world, "Clock", "failing");
    await clock.schedule(0, "fail", "once");
    await becomes(() => payloads(clock), ["once", "once", "once", "once failed"]);
    assert.deepEqual(await clock.getSchedules(), []);
    const { id, time } = await clock.scheduleEvery(1, "fail", "tick", { retry: { maxAttempts: 1 } });
    await becomes(async () => (await payloads(clock)).slice(4, 8), ["tick", "tick failed", "tick", "tick failed"]);
    assert.ok((await clock.getSchedule(id)).time > time);
    assert.equal(await clock.cancelSchedule(id), true);
    assert.equal(await clock.succeedAt(3), 3);
    await assert.rejects(clock.succeedAt(4), { message: "attempt 3" });
  });

  test("schedules are listed, found, reused and cancelled, and wrong ones are refused", async () => {
    const clock = await stubOf(world, "Clock", "listing");
    const late = await clock.scheduleEvery(7_200, "note");
    const early = await clock.schedule(3_600, "note", { a: 1 }, { idempotent: true });
    assert.deepEqual(
      [early.type, early.callback, early.payload, early.delayInSeconds],
      ["delayed", "note", { a: 1 }, 3_600],
    );
    assert.deepEqual(await clock.schedule(3_600, "note", { a: 1 }, { idempotent: true }), early);
    assert.deepEqual(await clock.listSchedules(), [early, late]);
    assert.deepEqual(await clock.listSchedules({ type: "interval" }), [late]);
    assert.deepEqual(await clock.getScheduleById(early.id), early);
    assert.deepEqual([await clock.cancelSchedule(early.id), await clock.cancelSchedule(early.id)], [true, false]);
    await assert.rejects(clock.schedule(1, "fly"), /fly does not exist/);
    await assert.rejects(clock.schedule("every day", "note"), /cron/);
    assert.deepEqual(await clock.getSchedules(), [late]);
  });

  test("the next start knows all schedules, also more than fit into a frame", async (t) => {
    const own = await worldOfTest(t);
    const clock = await stubOf(own, "Clock", "many");
    // Each has 60 kB, and a frame of this node 4 MiB.
    const count = 72;
    await clock.scheduleMany(count);
    await replaceHost(own, "clock", "many");
    assert.equal(await clock.count(), count);
  });

  test("the queue runs in order, one at a time, without what was dequeued", async () => {
    const clock = await stubOf(world, "Clock", "queue");
    await clock.queue("block");
    const ids = await clock.queueAll([1, 2, 3, 4]);
    await clock.queue("fail");
    assert.deepEqual(await clock.getQueues("n", 2), [await clock.getQueue(ids[1])]);
    assert.deepEqual(
      [await clock.dequeue(ids[1]), await clock.dequeueAllByCallback("fail"), await clock.getSchedules()],
      [true, 1, []],
    );
    await becomes(() => payloads(clock), ["blocked"]);
    await clock.unblock();
    await becomes(() => payloads(clock), ["blocked", "begin 1", "end 1", "begin 3", "end 3", "begin 4", "end 4"]);
    assert.deepEqual(await clock.getQueues(), []);
  });

  test("agents call each other in a circle, eight levels deep but not nine", async () => {
    const caller = await world.ready("peer", "a");
    assert.equal(await caller.call("visit", [[..."babababa"]]), "a b a b a b a b a");
    await assert.rejects(caller.call("visit", [[..."babababab"]]), /8 levels/);
  });

  test("calls through one stub arrive in order", async () => {
    const clock = await stubOf(world, "Clock", "ordered");
    const numbers = Array.from({ length: 50 }, (_, n) => n);
    await Promise.all(numbers.map((n) => clock.note(n)));
    assert.equal((await payloads(clock)).join(), numbers.join());
  });

  test("a call to a class without a host fails after hosted_call_wait_ms, and may be retried", async (t) => {
    const own = await worldOfTest(t, ["limits.hosted_call_wait_ms=3000"]);
    await (await own.host("chat-agent.mjs")).stop();
    const caller = await own.ready("peer", "lonely");
    assert.deepEqual(await caller.call("reach", ["not/a/class"]), { name: "AskError", retry: false });
    const begun = Date.now();
    assert.deepEqual(await caller.call("reach", ["ChatAgent"]), { name: "AskError", retry: true });
    assert.ok(Date.now() - begun >= 2_000);
  });

  test("getAgentByName resolves after onStart has had its props, and the stub calls and fetches", async () => {
    const peer = await stubOf(world, "Peer", "with props", { props: { plan: "gold" } });
    const resolved = Date.now();
    const { greeting, props, startedAt } = await peer.about(undefined);
    assert.deepEqual([greeting, props, startedAt <= resolved], ["hello", { plan: "gold" }, true]);
    const response = await peer.fetch("https://agent/some/path", { method: "POST", body: new Uint8Array([0, 255]) });
    assert.deepEqual(
      [response.status, response.headers.get("x-path"), ...new Uint8Array(await response.arrayBuffer())],
      [202, "/some/path", 0, 255],
    );
  });

  test("rows that were confirmed are there after each kill -9, and nothing of a failed transaction", async (t) => {
    const own = await worldOfTest(t);
    const writer = await own.ready("notebook", "kept");
    await writer.call("add", ["first"]);
    await replaceHost(own, "notebook", "kept");
    await writer.call("add", ["it's the second"]);
    await assert.rejects(writer.call("addAll", [["a", "b", "first"]]), /UNIQUE/);
    await replaceHost(own, "notebook", "kept");
    assert.deepEqual(await writer.call("texts"), ["first", "it's the second"]);
    assert.deepEqual(await writer.call("query", ["PRAGMA integrity_check"]), [["ok"]]);
  });

  test("a database grows to its limit and no further, shrinks, and moves whole", async (t) => {
    // Each note has 300 kB.
    const [limit, notes] = sized(["3MiB", 9], ["10MiB", 33]);
    const own = await worldOfTest(t, [`limits.hosted_database_bytes_max=${limit}`]);
    const writer = await own.ready("notebook", "large");
    const query = (sql) => writer.call("query", [sql]);
    const survivesMove = async () => {
      const sample = "SELECT text, hex(substr(data, -16)) FROM notes";
      const before = await query(sample);
      await replaceHost(own, "notebook", "large");
      assert.deepEqual([await query(sample), await query("PRAGMA integrity_check")], [before, [["ok"]]]);
      return before.length;
    };
    await writer.call("addAll", [Array.from({ length: notes }, (_, n) => `note ${n}`)]);
    await assert.rejects(writer.call("addAll", [["x", "y", "z"]]), /full/);
    assert.equal(await survivesMove(), notes);
    await query("DELETE FROM notes WHERE rowid > 1; VACUUM");
    assert.equal(await survivesMove(), 1);
    assert.ok((await query("PRAGMA page_count"))[0][0] < 100);
  });

  test("each instance has its own database, values keep their types, and what could not be stored is refused", async () => {
    const [mine, theirs] = await Promise.all(["mine", "theirs"].map((name) => world.ready("notebook", name)));
    await mine.call("add", ["ü😀"]);
    assert.deepEqual(await mine.call("query", ["SELECT ?, ?, ?, ?, CAST(? AS REAL)", 2 ** 40, 1.5, null, true, 1e30]), [
      [2 ** 40, 1.5, null, 1, 1e30],
    ]);
    assert.deepEqual(await mine.call("roundTrip", [[0, 255]]), [0, 255]);
    assert.ok(Math.abs((await mine.call("query", ["SELECT at FROM notes"]))[0][0] - Date.now() / 1_000) < 120);
    for (const sql of [
      "SELEKT",
      "BEGIN; DELETE FROM notes",
      "PRAGMA journal_mode = OFF",
      "PRAGMA max_page_count = 9999",
      "ATTACH 'agent' AS other",
    ]) {
      await assert.rejects(mine.call("query", [sql]), /SQL query failed/);
    }
    assert.deepEqual([await mine.call("texts"), await theirs.call("texts")], [["ü😀"], []]);
  });

  test("destroy closes the sockets with 1001, and leaves no state, row or timer", async () => {
    const watcher = await world.ready("notebook", "doomed");
    const notebook = await stubOf(world, "Notebook", "doomed");
    await Promise.all([notebook.add("a"), notebook.setState(1), notebook.schedule(3_600, "add")]);
    await assert.rejects(notebook.destroyAndWrite(), { message: "The agent is destroyed" });
    await becomes(() => watcher.closes[0]?.[0], 1001);
    const { state } = await world.ready("notebook", "doomed");
    assert.deepEqual([state, await notebook.texts(), await notebook.getSchedules()], [undefined, [], []]);
  });
});
