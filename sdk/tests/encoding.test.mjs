// Checks that step results survive a replay, and how a step's arguments are hashed.

import assert from "node:assert/strict";
import { test } from "node:test";
import { inspect } from "node:util";
import { digest, digestOfArguments } from "../typescript/dist/worker/replay/digests.js";
import { checkedJson, decodeResult, encodeResult } from "../typescript/dist/worker/replay/encoding.js";
import { Fatal } from "../typescript/dist/worker/errors.js";
import { overTheWire } from "./server.mjs";

const nested = (levels, core) => (levels === 0 ? core : [nested(levels - 1, core)]);

/** The server takes 64 levels in a request, and only whole characters. */
function checkStorable(value, depth = 0) {
  assert.ok(depth < 56);
  if (typeof value === "string") assert.doesNotMatch(value, /\p{Surrogate}/u);
  else if (value && typeof value === "object")
    for (const item of Object.entries(value).flat()) checkStorable(item, depth + 1);
}

function replayed(value) {
  const stored = overTheWire(encodeResult("the result", value));
  checkStorable(stored);
  return decodeResult(stored);
}

const KEPT = {
  JSON: [null, false, 0, 1.5, "", "€ 😀", "[1]", [], {}, { a: [1, { b: null }] }],
  "numbers that JSON lacks": [2n ** 80n, -1n, Number.NaN, Infinity, -Infinity],
  bytes: [
    Buffer.from([0, 255]),
    new Uint8Array([0, 255]),
    new Uint8Array([1, 2, 3]).subarray(1),
    new Uint8Array([7]).buffer,
  ],
  "maps and sets": [new Map(), new Map([[1, new Set([2n, "2"])]]), new Map([[{ a: 1 }, Buffer.from("b")]])],
  "values of 100 levels": [nested(100, "core"), nested(100, 1n)],
  "lone surrogates": ["\ud83d", "a\ude00b", { "\ud83d": 1 }, new Set(["\udfff"])],
  "objects with the key $muster": [{ $muster: "bigint", value: "1" }, { $muster: { $muster: 1n } }],
};

for (const [kind, values] of Object.entries(KEPT)) {
  test(`a replay gets ${kind} as the step returned them`, () => {
    for (const value of values) {
      assert.deepEqual(replayed(value), value);
      assert.deepEqual(replayed({ inside: [value] }), { inside: [value] });
    }
  });
}

test("no result stays none, and a date comes back as a date unless its record has no tag", () => {
  assert.equal(replayed(undefined), undefined);
  assert.deepEqual(replayed({ at: new Date(0), all: new Set([new Date(1)]) }), {
    at: new Date(0),
    all: new Set([new Date(1)]),
  });
  assert.ok(Number.isNaN(replayed(new Date(NaN)).getTime()));
  assert.deepEqual(decodeResult({ result: ["1970-01-01T00:00:00.000Z"] }), ["1970-01-01T00:00:00.000Z"]);
});

test("each reading of a result is a copy of its own", () => {
  const encoded = encodeResult("the result", { items: [1] });
  decodeResult(encoded).items.push(2);
  assert.deepEqual(decodeResult(encoded), { items: [1] });
});

const isRefusal = (error) => error instanceof Fatal && error.message.startsWith("the result must be JSON");

test("a result that would become {} is refused", () => {
  class Hidden {
    #total = 1;
    get total() {
      return this.#total;
    }
  }
  const others = [new Blob(["a"]), new Headers({ a: "b" }), [1].values()];
  for (const value of [
    Promise.resolve(),
    new Response("a"),
    new Error("a"),
    /a/,
    new WeakMap(),
    new Hidden(),
    ...others,
  ]) {
    assert.throws(() => encodeResult("the result", value), isRefusal, inspect(value));
    assert.throws(() => encodeResult("the result", { inside: [value] }), isRefusal, inspect(value));
  }
});

test("other views of bytes are kept or refused", () => {
  for (const value of [new Float32Array([1.5]), new Int16Array(), new DataView(new ArrayBuffer(1))]) {
    let copy;
    try {
      copy = replayed(value);
    } catch (error) {
      if (isRefusal(error)) continue;
      throw error;
    }
    assert.deepEqual(copy, value);
  }
});

test("a function, a symbol and a cycle are refused", () => {
  const cycle = {};
  cycle.self = cycle;
  for (const value of [() => {}, Symbol("a"), cycle]) assert.throws(() => encodeResult("the result", value), isRefusal);
});

test("plain JSON for other programs refuses maps and sets", () => {
  for (const value of [new Map([[1, 2]]), { a: new Set([1]) }])
    assert.throws(() => checkedJson("the result", value), isRefusal);
});

test("digests are those that stored records have, whatever the order of the keys", () => {
  assert.equal(digest({ b: [1], a: "€" }), "a0aef35200c8f14f44fa52f7");
  assert.equal(digestOfArguments([{ to: "a", copies: [1, null] }, new Date(0)]), "9625e47d9d4dc339a2ed4a35");
  assert.equal(digestOfArguments([{ copies: [1, null], to: "a" }, new Date(0)]), "9625e47d9d4dc339a2ed4a35");
});

test("arguments that differ have whole digests that differ", () => {
  const all = [
    [1],
    ["1"],
    [null],
    [undefined],
    [1, 2],
    [[1, 2]],
    ["1,2"],
    [{ 1: 2 }],
    [new Date(0)],
    [new Date(1)],
    [Buffer.from("a")],
  ];
  const digests = all.map(digestOfArguments);
  assert.equal(new Set(digests).size, all.length);
  for (const one of digests) assert.match(one, /^[0-9a-f]{24}$/);
});

test("a digest says when it does not tell all", () => {
  const cycle = [];
  cycle.push(cycle);
  for (const args of [[], [() => {}], [new Map()], [{ send() {} }], [cycle], ["a".repeat(1_000_000)]])
    assert.match(digestOfArguments(args), /^\?([0-9a-f]{24})?$/);
});

test("a digest reads only the start of a long history, and its length", () => {
  let reads = 0;
  const message = {
    get text() {
      reads += 1;
      return "Hi";
    },
  };
  const [shorter, longer] = [10_000, 10_001].map((length) => digestOfArguments([Array(length).fill(message)]));
  assert.ok(reads < 2_000, `${reads} reads`);
  assert.notEqual(shorter, longer);
});

test("a digest sees the file of a signed address, and not its signature", () => {
  function digests(node, file, time) {
    const id = `00000000-0000-4000-8000-00000000000${file}`;
    const url = `https://${node}/api/v1/files/${id}/content?expires=${time}&signature=a-_${time}`;
    return [digestOfArguments([{ url }]), digestOfArguments([new URL(url)]), digest({ text: `See ${url}.` })];
  }
  assert.deepEqual(digests("a.example", 1, 9), digests("b.example/muster", 1, 10));
  assert.equal(new Set([...digests("a.example", 1, 9), ...digests("a.example", 2, 9)]).size, 6);
});
