import assert from "node:assert/strict";
import { test } from "node:test";
import { TestServer } from "muster-agents/testing";
import { worker } from "./worker.ts";

test("a refund is paid only with an approval", async (t) => {
  const muster = await TestServer.start();
  t.after(() => muster.close());
  const refund = t.mock.fn<(input: object) => string>(() => "paid");
  muster.serve(worker, { steps: { refund } });

  const denied = await muster.run("support", "A refund, please.", { answers: [false] });
  assert.equal(denied.text, "Nothing was paid. ");
  assert.equal(refund.mock.callCount(), 0);

  const approved = await muster.run("support", "A refund, please.", { answers: [true] });
  assert.equal(approved.text, "The money is on its way. ");
  assert.deepEqual(
    refund.mock.calls.map((call) => call.arguments[0]),
    [{ eur: 40 }],
  );
});
