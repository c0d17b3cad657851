// How every library continues after a stream or a negotiation has expired. fleet-cases.mjs describes the instructions.

import assert from "node:assert/strict";
import { doing, parked, PLAN, resultOf, trying } from "./market.mjs";
import { SHORT_GRACE } from "./project.mjs";
import { until } from "../../harness/server.mjs";

export const SHORT_LIVES = {
  set: [
    ...SHORT_GRACE.set,
    "drills.enabled=true",
    "stream.retention_ms=1ms",
    "stream.finished_replay_ms=1",
    "negotiation.timeout_ms=1000",
  ],
};

const write = (text) => ["write", text];
const data = (name) => ["part", { type: "data", name, data: 1 }];

export const EXPIRY_CASES = {
  async "a child's expired stream is finished from its history, unless that would leave a gap"(market) {
    const plan = { ...PLAN, slots: 4 };
    const [parent, teller] = await Promise.all([market.serving(plan), market.serving({ task: "tell" })]);
    // These tasks stay open, or their own streams would expire.
    const submit = (end) => {
      const story = doing(
        ["step", "first", [write("Ä😀"), data("1")]],
        write("B"),
        ["gate", "end"],
        data("2"),
        write("C"),
        end,
      );
      return parent.submit(write("<"), ["call", teller.id, story, { stream: true }], write(">"), ["receive", "never"]);
    };
    const finalOutput = async ({ id }) => {
      // The worker's agent cannot read a task until it has claimed it.
      const turns = await parent.get(`/tasks/${id}/history`).catch(({ message }) => assert.match(message, /NOT_FOUND/));
      if (!turns) return "";
      const [{ parts, error }] = turns;
      assert.equal(error, null);
      return parts.map(({ type, text, name }) => ({ text, data: name })[type] ?? "").join("");
    };
    const ended = (task) =>
      until("the call has ended", () => finalOutput(task).then((text) => text.endsWith(">") && text));
    // The server keeps the parts of a child only if it has completed.
    const ends = [...[null, null, "another text"].map((output) => ["value", output]), ["fatal", "no"]];
    const tasks = await Promise.all(ends.map(submit));
    for (const task of tasks) await until("the first step is final", async () => (await finalOutput(task)) === "<Ä😀1");
    await parent.process.kill();
    await market.openGate("end");
    for (const task of tasks) {
      const { id } = await parent.childOf(task);
      await until("the child's stream has expired", async () => {
        await market.server.advanceClock(1, { purge: true });
        return (await parent.get(`/tasks/${id}/stream?after_seq=0`)).truncated;
      });
    }
    const [kept, cancelled, returned, lost] = tasks;
    await cancelled.cancel();
    const retry = await cancelled.retry();
    await parent.worker(plan);
    assert.deepEqual(await Promise.all([kept, retry, returned].map(ended)), Array(3).fill("<Ä😀1B2C>"));
    await assert.rejects(resultOf(lost), /has expired.*`from`/);
  },

  async "a retry reopens an expired negotiation, unless the handler had caught its error"(market) {
    const [buyer, seller] = await Promise.all([market.serving(PLAN), market.member()]);
    await seller.registerKey();
    const negotiate = (offer) => ["negotiate", seller.id, { offer }];
    const task = await buyer.submit(trying(negotiate("1")), negotiate("2"));
    await assert.rejects(resultOf(task), /expired/);
    await assert.rejects(resultOf(await task.retry()), /expired/);
    const opened = await buyer.get("/negotiations?status=expired");
    assert.deepEqual(opened.map(({ offers }) => offers[0].amount).sort(), ["1", "2", "2"]);
  },

  async "a vote that closes over a day late still has its result"(market) {
    const [chair, absent] = await Promise.all([market.serving(PLAN), market.member()]);
    const [team] = await chair.commands(["team", "desk", [absent.id]]);
    const task = await chair.submit(["vote", team, "Ship?", ["yes", "no"], 3_600]);
    await parked(task);
    await chair.process.kill();
    await market.server.advanceClock(25 * 3_600_000 + 1_000);
    await chair.worker(PLAN);
    await assert.rejects(task.result(), { code: "vote_incomplete" });
  },
};
