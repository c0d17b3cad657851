// The alarm of a Durable Object, with the order of its events under the test's control.

import assert from "node:assert/strict";
import { test } from "node:test";
import { setImmediate as tick } from "node:timers/promises";
import { Alarm } from "../typescript/dist/hosted/objects/alarm.js";
import { KeyValues } from "../typescript/dist/hosted/sql/key-values.js";

test("a timer that waits for its handler is not set again, which would reset its count of retries", async (t) => {
  t.mock.method(KeyValues.prototype, "get", () => 1_000);
  t.mock.method(KeyValues.prototype, "put", () => {});
  const object = { alarm: () => Promise.reject(new Error("broken")) };
  const ask = t.mock.fn(async () => {});
  const actor = { deliver: (event) => tick().then(() => event(object)) };
  const alarm = new Alarm({ ask, actor, database: {}, log() {} });
  alarm.set(1_000);
  await assert.rejects(alarm.fire({ entry: { id: "alarm", at: 1_000 }, attempt: 1 }), /broken/);
  assert.equal(ask.mock.callCount(), 1);
});
