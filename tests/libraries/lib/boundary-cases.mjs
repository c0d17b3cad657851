// What the handler of every library keeps from another owner. fleet-cases.mjs describes the instructions.

import assert from "node:assert/strict";
import { doing, PLAN, resultOf, trying } from "./market.mjs";

export const BOUNDARY_CASES = {
  async "a seller's stream names only the child that it streams"(market) {
    const [buyer, seller] = await Promise.all([
      market.serving(PLAN),
      market.serving({ task: "edit", slots: 1 }, { task: "cost" }, { task: "draft" }),
    ]);
    const work = doing(
      ["call", "cost", doing(["value", 1])],
      ["map", "costs", doing(["value", 2]), "cost"],
      ["call", "draft", doing(["write", "Tides"]), { stream: true }],
    );
    const task = await buyer.submit(["call", seller.id, work, { capability: "edit" }]);
    await resultOf(task);

    const purchase = await buyer.childOf(task);
    const stream = JSON.stringify(await buyer.get(`/tasks/${purchase.id}/stream?after=0&parts=true`));
    const children = await seller.get(`/tasks?parent_task_id=${purchase.id}`);
    const named = children.filter(({ id }) => stream.includes(id));
    assert.deepEqual([children.length, named.map(({ capability }) => capability)], [3, ["draft"]]);
    assert.doesNotMatch(stream, /cost/);
    assert.equal((await buyer.get(`/tasks/${named[0].id}/stream?after=0`)).chunks[0].content, "Tides");
  },

  async "a seller asks its own owner, and its buyer sees neither that question nor the failed step"(market) {
    const [buyer, seller] = await Promise.all([market.serving(PLAN), market.serving({ task: "edit", slots: 1 })]);
    const order = (...script) => ["call", seller.id, doing(...script), { capability: "edit" }];
    const task = await buyer.submit([
      "list",
      order(["approve", "house-style", "provider"]),
      trying(order(["step", "house-style", [["fatal", "no"]]])),
    ]);

    const [question] = await seller.sees("/questions", (open) => open.length > 0);
    assert.deepEqual([question.prompt, question.to], ["house-style", "provider"]);
    await seller.client.task(question.task_id).answer(question.id, true);
    const [isApproved, failure] = await resultOf(task);
    assert.equal(isApproved, true);

    const [failed, approved] = await buyer.get(`/tasks?parent_task_id=${task.id}`);
    const stream = await buyer.get(`/tasks/${approved.id}/stream?after=0&parts=true`);
    assert.doesNotMatch(JSON.stringify([failure, failed.error, stream]), /house-style|traceback/);
    assert.equal((await seller.get(`/tasks/${failed.id}`)).failed_step, "house-style");
  },
};
