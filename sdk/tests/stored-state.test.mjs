// Checks which values a hosted agent's state and a connection's state preserve, and how they are stored.

import assert from "node:assert/strict";
import { test } from "node:test";
import {
  encodeConnectionState,
  encodeSharedState,
  decodeConnectionState,
} from "../typescript/dist/hosted/stored-state.js";
import { SharedState } from "../typescript/dist/hosted/shared-state.js";

const BYTES_MAX = 16 * 1024;

class Money {
  #cents = 5;

  toJSON() {
    return { cents: this.#cents };
  }
}

class Decimal extends Money {
  [Symbol.toStringTag] = "Decimal";
}

/** The shared state of an instance without a link, and the values that it sends to Muster. */
function sharedState(initialState) {
  const sent = [];
  const state = new SharedState({
    className: "Room",
    agent: { initialState, validateStateChange() {}, onStateChanged() {} },
    sizes: { messageBytesMax: BYTES_MAX },
    sendFields: (_, fields) => sent.push(JSON.parse(`{${fields}}`).value),
    track() {},
    checkAwake() {},
  });
  return { state, sent };
}

test("a connection's state is stored as it is if it is JSON, and an instance of a class becomes its data", () => {
  const user = { name: "ada" };
  assert.deepEqual(encodeConnectionState(user, BYTES_MAX), { stored: user, value: user });

  const own = new (class {
    field = 1;
  })();
  for (const given of [{ a: user, b: [user] }, new Money(), { price: new Decimal() }, { own }]) {
    assert.deepEqual(encodeConnectionState(given, BYTES_MAX).value, JSON.parse(JSON.stringify(given)));
  }
});

test("a connection's state keeps what JSON would lose, before and after a sleep", () => {
  const cycle = {};
  cycle.self = cycle;
  const kept = [
    new Date(0),
    new Map([[1, 2]]),
    [undefined],
    NaN,
    cycle,
    { $clone: "x" },
    { a: undefined, b: "\ud83d" },
  ];
  const cases = [...kept.map((value) => [value, value]), [new Set([new Money()]), new Set([{ cents: 5 }])]];
  for (const [given, expected] of cases) {
    const { stored, value } = encodeConnectionState(given, BYTES_MAX);
    assert.deepEqual(value, expected);
    assert.deepEqual(decodeConnectionState(JSON.parse(JSON.stringify(stored))), expected);
  }
});

test("setState throws at a Set or Map, and turns other values into JSON at once", () => {
  const { state, sent } = sharedState();
  assert.throws(() => state.set({ members: new Set([1]) }), /the Set at "members"/);
  assert.throws(() => state.set(new Map()), /the Map would become/);
  state.set({ status: "failed", error: new Error("no"), others: [/a/, Promise.resolve(), new ArrayBuffer(1)] });
  const expected = { status: "failed", error: {}, others: [{}, {}, {}] };
  assert.deepEqual(state.get(), expected);
  assert.deepEqual(sent, [expected]);
});

test("a Set in initialState gives one warning for its class, and no error", (t) => {
  const warn = t.mock.method(console, "warn", () => {});
  const initialState = { members: new Set(), count: 0 };
  for (const { state } of [sharedState(initialState), sharedState(initialState)])
    assert.deepEqual(state.get(), { members: {}, count: 0 });
  assert.equal(warn.mock.callCount(), 1);
  assert.match(warn.mock.calls[0].arguments.join(" "), /Room.*the Set at "members"/);
});

test("half of an emoji in the shared state is at once what it will be after a sleep", () => {
  assert.deepEqual(encodeSharedState({ cut: "a😀".slice(0, 2) }, BYTES_MAX).value, { cut: "a\ufffd" });
});
