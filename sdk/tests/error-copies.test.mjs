// Checks the copy of an error that another process has recorded.

import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { mock, test } from "node:test";
import { fileURLToPath } from "node:url";
import { inspect } from "node:util";
import { NotFound } from "../typescript/dist/client/errors.js";
import { isExactCopy, restoreError, serializeError } from "../typescript/dist/worker/replay/error-copies.js";
import { APICallError, CardDeclined, PaymentError, SECRET, THROWN, z } from "./thrown-errors.mjs";

const program = fileURLToPath(new URL("thrown-errors.mjs", import.meta.url));
const STORED = JSON.parse(execFileSync(process.execPath, [program], { encoding: "utf8" }));
const copyOf = (name) => restoreError(STORED[name], () => assert.fail("the copy lacks a field"));

test("a copy is an instance of the application's classes, and of no others", () => {
  const copy = copyOf("subclass");
  assert.equal(copy.constructor.name, "CardDeclined");
  assert.ok(!(copy instanceof class Unrelated extends Error {}));
  assert.ok(!(copy instanceof class CardDeclined extends Error {}));
  assert.ok(!(copy instanceof TypeError));
  assert.ok(copy instanceof PaymentError && copy instanceof CardDeclined && copy instanceof Error);
  assert.deepEqual([copy.describe(), copy.attempts, copy.isRetryable], ["the bank said no funds", 3, false]);
  assert.ok(!(new Error("other") instanceof CardDeclined) && !(null instanceof CardDeclined));
  assert.ok(!isExactCopy(copy));
});

test("built-in errors keep their classes, causes and members", () => {
  const builtIn = copyOf("builtIn");
  assert.ok(builtIn instanceof TypeError && isExactCopy(builtIn));
  assert.deepEqual(builtIn.cause, THROWN.builtIn().cause);

  const abort = copyOf("abort");
  assert.ok(abort instanceof DOMException);
  assert.deepEqual([abort.name, abort.code, abort.message], ["TimeoutError", DOMException.TIMEOUT_ERR, "too slow"]);

  const group = copyOf("group");
  assert.ok(group instanceof AggregateError);
  assert.ok(group.errors[0] instanceof RangeError && group.errors[1] instanceof CardDeclined);
});

test("the errors of Node and of other packages pass their usual tests", () => {
  for (const name of ["system", "coded"]) {
    assert.deepEqual({ ...copyOf(name) }, { ...THROWN[name]() });
    assert.equal(String(copyOf(name)), String(THROWN[name]()));
  }

  assert.ok(copyOf("zod") instanceof z.ZodError);
  assert.deepEqual(copyOf("zod").issues, THROWN.zod().issues);
  assert.ok(APICallError.isInstance(copyOf("aiSdk")));
  assert.deepEqual([copyOf("fetched").response.status, copyOf("fetched").response.ok], [404, false]);
});

test("a value that is not an error is thrown as it was", () => {
  for (const name of ["text", "data", "nothing"]) assert.deepEqual(copyOf(name), THROWN[name]());
});

test("an HTTP error keeps its response, but no credential, and stays small", () => {
  assert.ok(!STORED.http.includes(SECRET));
  assert.ok(STORED.http.length < 64 * 1024);

  let partialReads = 0;
  const { response, config } = restoreError(STORED.http, () => (partialReads += 1));
  assert.deepEqual([response.status, response.data.code, config.method], [402, "declined", "post"]);
  assert.equal(response.headers.get("retry-after"), "3");
  assert.equal(partialReads, 0);
  assert.equal(config.headers, undefined);
  assert.equal(partialReads, 1);
});

test("a copy can be printed and recorded again, and changes no prototype", () => {
  for (const name of Object.keys(THROWN)) {
    const copy = restoreError(STORED[name], () => {});
    assert.equal(typeof inspect(copy), "string");
    assert.equal(restoreError(serializeError(copy), () => {})?.stack, copy?.stack);
  }
  assert.equal(copyOf("hostile").parsed.a, undefined);
});

test("a class is not mistaken for another class of the same name", () => {
  const [First, Second] = [1, 2].map(() => class Missing extends Error {});
  const original = new Second();
  const stored = serializeError(original);
  assert.ok(!(original instanceof First));
  assert.ok(!(restoreError(stored) instanceof First) && restoreError(stored) instanceof Second);

  const OwnNotFound = class NotFound extends Error {};
  assert.ok(!(restoreError(serializeError(new OwnNotFound())) instanceof NotFound));
});

test("a value that cannot be copied becomes an error with its class and message", () => {
  const fields = Object.fromEntries(Array.from({ length: 5_000 }, (_, index) => [`field${index}`, index]));
  const copy = restoreError(serializeError(Object.assign(new CardDeclined("no funds"), fields)));
  assert.ok(copy instanceof CardDeclined && !isExactCopy(copy));
  assert.deepEqual([copy.message, copy.field0], ["declined: no funds", undefined]);
  assert.ok(restoreError(serializeError(Symbol("stop"))) instanceof Error);
});

test("a copy reports the use of a class or a method that it lacks, but not that it is read or printed", () => {
  class Reason {
    code = 51;
    isFinal() {}
  }
  class Refused extends Error {
    isFinal() {}
  }
  function OldStyle() {}
  OldStyle.prototype = Object.create(Error.prototype, { constructor: { value: OldStyle } });

  for (const [error, use] of [
    [Object.assign(new Error(), { reason: new Reason() }), (copy) => copy.reason instanceof Reason],
    [Object.assign(new Error(), { reason: new Reason() }), (copy) => copy.reason.isFinal?.()],
    [Object.assign(new Error(), { isFinal: () => true }), (copy) => copy.isFinal?.()],
    [new Reason(), (copy) => copy instanceof Reason],
    [new Refused(), (copy) => copy.isFinal?.()],
    [new OldStyle(), (copy) => copy instanceof OldStyle],
  ]) {
    // Under other names, the classes are as unknown as in a new process.
    const stored = serializeError(error).replace(/Refused|OldStyle/g, "Unknown$&");
    const onUse = mock.fn();
    const copy = restoreError(stored, onUse);
    assert.equal(copy instanceof Error, error instanceof Error);
    assert.equal(copy.reason?.code, error.reason?.code);
    assert.ok(inspect(copy) && JSON.stringify(copy) && String(copy));
    assert.equal(onUse.mock.callCount(), 0, String(use));
    use(copy);
    assert.ok(onUse.mock.callCount() > 0, String(use));
  }
});
