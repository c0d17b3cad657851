// An answer is converted to its question's schema, or rejected.

import assert from "node:assert/strict";
import { describe, test } from "node:test";
import { act, answers, delegate } from "../harness/conversations.mjs";
import { onQueues } from "../harness/queues.mjs";
import { record } from "../harness/step-records.mjs";

const BOOLEAN = { type: "boolean" };
const FORM = { type: "object", properties: { confirm: BOOLEAN } };

describe("answers and their schemas", () => {
  const world = onQueues();

  /** Parks a task, or a child of that task, on the question `q`. */
  async function asking(question, { isChild = false } = {}) {
    const fleet = await world.fleet();
    const worker = await fleet.worker({ records: {}, slots: 2 });
    const task = await fleet.give();
    let claim = await worker.next();
    if (isChild) {
      await delegate(worker, claim);
      claim = await worker.next();
    }

    const records = [record(1, "q", { kind: "question", status: "waiting", question: "q", order: undefined })];
    const questions = [{ id: "q", kind: "input", ...question }];
    await act(worker, "renew", claim, { records, questions, expires_ms: 60_000 });
    await act(worker, "release", claim, { wake_at_first: true, unanswered: ["q"] });

    const [{ id }] = (await fleet.show(task)).questions;
    return {
      worker,
      fleet,
      task,
      answer: (value) => fleet.ask(fleet.client, `POST /${task.id}/answers`, answers(id, value)),
      reply: (content) => fleet.ask(fleet.client, `POST /${task.id}/messages`, { content }),
      received: async () => (await worker.next()).records.records[0].outcome.value,
    };
  }

  test("a boolean, a number or a choice is converted, and an unclear answer leaves the question open", async () => {
    for (const [schema, unclear, typed, expected] of [
      [BOOLEAN, "maybe", "No, thanks", false],
      [{ type: "integer", maximum: 10 }, 11, " 7 ", 7],
      [{ type: "number", multipleOf: 0.5 }, 0.3, ".5", 0.5],
      [{ enum: ["red", "blue"] }, "green", "Blue", "blue"],
    ]) {
      const { answer, received } = await asking({ schema });
      const { error } = await answer(unclear);
      assert.deepEqual([error.code, error.details.field], ["VALIDATION_ERROR", "answers[0].value"]);
      assert.equal((await answer(typed)).status, 200);
      assert.equal((await answer(typed)).status, 200, "a repeat is no conflict");
      assert.equal(await received(), expected);
    }
  });

  test("a question with an invalid schema is rejected, and can be asked again with a valid one", async () => {
    const fleet = await world.fleet();
    const worker = await fleet.worker({ records: {} });
    const task = await fleet.give();
    const claim = await worker.next();
    const ask = (schema, more) =>
      worker.say("renew", claim, { questions: [{ id: "q", kind: "input", schema, ...more }] });

    for (const [schema, problem, more] of [
      [{ properties: { ok: { type: "bool" } } }, /keyword `type` has an invalid value/],
      ["boolean", /must be an object/],
      [{ unevaluatedProperties: false }, /cannot check this use of `unevaluatedProperties`/],
      [BOOLEAN, /default must be null or yes or no/, { default: "nobody answered" }],
    ]) {
      assert.match(JSON.stringify(await ask(schema, more)), problem);
      assert.deepEqual((await fleet.show(task)).questions ?? [], []);
    }

    assert.equal((await ask(BOOLEAN)).reason, undefined);
    assert.deepEqual((await fleet.show(task)).questions[0].schema, BOOLEAN);
  });

  test("a message that answers a question follows the same rule", async () => {
    const { reply, received } = await asking({ schema: BOOLEAN });
    assert.match((await reply("no problem")).error.message, /must be yes or no/);
    assert.equal((await reply("nope")).status, 201);
    assert.equal(await received(), false);
  });

  test("a child's question is checked on the root task", async () => {
    const { answer, received } = await asking({ schema: BOOLEAN }, { isChild: true });
    assert.equal((await answer("maybe")).status, 422);
    await answer("no");
    assert.equal(await received(), false);
  });

  test("a default is converted, unless it is null", async () => {
    for (const [value, expected] of [
      ["no", false],
      [null, null],
    ]) {
      const { received } = await asking({ schema: BOOLEAN, default: value });
      await world.advance(61_000);
      assert.equal(await received(), expected);
    }
  });

  test("an answer that breaks any other schema is rejected, as a value and as a message", async () => {
    for (const isChild of [false, true]) {
      const { answer, reply, received } = await asking({ schema: FORM }, { isChild });
      assert.match((await answer({ confirm: "no" })).error.message, /\/confirm breaks `type`/);
      assert.equal((await reply("no")).status, 422);
      assert.equal((await reply('{"confirm": false}')).status, 201);
      assert.deepEqual(await received(), { confirm: false });
    }
  });

  test("a message answers none of several open questions", async () => {
    const fleet = await world.fleet();
    const worker = await fleet.worker();
    const task = await fleet.give();
    const questions = ["city", "date"].map((id) => ({ id, kind: "input" }));
    await act(worker, "release", await worker.next(), { questions });
    const reply = () => fleet.ask(fleet.client, `POST /${task.id}/messages`, { content: "Monday" });

    assert.deepEqual((await reply()).error.details.questions, ["city", "date"]);
    await fleet.ok(fleet.client, `POST /${task.id}/answers`, answers("city", "Oslo"));
    assert.equal((await reply()).status, 201);
    assert.deepEqual((await fleet.show(task)).questions ?? [], []);
  });

  test("a worker's event with an unknown field is rejected, but a record may return as it was received", async () => {
    const { worker, answer } = await asking({ schema: BOOLEAN });
    await answer(true);
    const claim = await worker.next();
    const [received] = claim.records.records;

    await act(worker, "renew", claim, { records: [{ ...received, revision: received.revision + 1 }] });
    for (const event of ["stream_chunk", "renew", "release", "complete", "fail"]) {
      assert.equal((await worker.say(event, claim, { colour: "red" })).field, "colour", event);
    }
  });
});
