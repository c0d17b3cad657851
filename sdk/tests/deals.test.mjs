// Amounts, the vectors of docs/protocol/payments.md, and the bounds that a buyer and a seller keep against any opponent.

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { test } from "node:test";
import { toDecimal, toMicros } from "../typescript/dist/client/agents/amounts.js";
import { buyerMove, currentPrice, sellerMove } from "../typescript/dist/worker/deals/bargaining.js";
import { digest, digestOfArguments } from "../typescript/dist/worker/replay/digests.js";
import { decodeResult, encodeResult } from "../typescript/dist/worker/replay/encoding.js";
import { Outbox } from "../typescript/dist/worker/replay/outbox.js";
import { SigningKey } from "../typescript/dist/client/agents/signing.js";
import {
  acceptStatement,
  canonicalJson,
  messageStatement,
  offerStatement,
} from "../typescript/dist/client/agents/statements.js";

const manual = readFileSync(new URL("../../docs/protocol/payments.md", import.meta.url), "utf8");
const VECTORS = [...manual.matchAll(/signed by (A|B|the server):\s+```text\n([^`]+)\n```\s+Signature: `(.+?)`/g)];
const SEEDS = { A: 1, B: 2, "the server": 3 };

const range = (last) => Array.from({ length: Number(last) + 1 }, (_, number) => BigInt(number));
const pairs = (last) => range(last).flatMap((high) => range(high).map((low) => [low, high]));

test("a recorded deal gives its amount as a number, and identifies later steps as it did without the number", () => {
  const recorded = ["100", "90.25"].map((amount) => ({
    agreementId: "a",
    providerAgentId: "p",
    capability: null,
    amount,
  }));
  const deals = decodeResult({ result: { quotes: recorded } }).quotes;

  assert.deepEqual(
    deals.map((deal) => deal.numericAmount),
    [100, 90.25],
  );
  assert.equal(digest(deals), digest(recorded));
  assert.equal(digestOfArguments(deals), digestOfArguments(recorded));
  assert.equal(decodeResult(encodeResult("a map", new Map([["best", deals[1]]]))).get("best").numericAmount, 90.25);

  const summary = { deal: deals[0], agreementId: "a", numericAmount: 7 };
  assert.equal(decodeResult(encodeResult("a summary", summary)).numericAmount, 7);
});

test("amounts are exact, and are never rounded", () => {
  const given = ["0", "100", "2.50", 0.1, "0.000001", "1.0000000", "9223372036854.775807"];
  const shown = given.map((amount) => toDecimal(toMicros(amount)));
  assert.deepEqual(shown, ["0", "100", "2.5", "0.1", "0.000001", "1", "9223372036854.775807"]);
  for (const wrong of [
    1 / 3,
    1e-10,
    Infinity,
    "0.0000001",
    -1,
    "1e3",
    "",
    ".5",
    NaN,
    null,
    true,
    [1],
    "9223372036854.775808",
  ])
    assert.throws(() => toMicros(wrong), { code: "invalid_amount" }, String(wrong));
});

test("a float within rounding error of an amount is that amount", () => {
  const manyDimes = Array(10_000)
    .fill(0.1)
    .reduce((sum, dime) => sum + dime);
  const floats = [3 * 0.1, 100.1 - 100, 0.3 - 0.1 - 0.2, manyDimes, 1e8 * 1.1];
  assert.deepEqual(
    floats.map((float) => toDecimal(toMicros(float))),
    ["0.3", "0.1", "0", "1000", "110000000"],
  );
});

test("a seed in any encoding gives the manual's public keys and signatures", () => {
  assert.equal(VECTORS.length, manual.match(/^Signature:/gm).length);
  for (const [, signer, statement, signature] of VECTORS) {
    for (const encoding of ["hex", "base64", "base64url"]) {
      const key = new SigningKey(Buffer.alloc(32, SEEDS[signer]).toString(encoding));
      assert.equal(key.sign(statement), signature);
      assert.ok(manual.includes(`| ${signer} | \`0${SEEDS[signer]}\` | \`${key.publicKey}\``));
    }
  }
  for (const wrong of ["", "01".repeat(31), Buffer.alloc(64).toString("base64"), "!".repeat(43)])
    assert.throws(() => new SigningKey(wrong), /32 bytes/);
});

test("the statements are those of the manual", () => {
  const session = { id: "7c9e6679-7425-40de-944b-e07fc1f90ae7", terms: { days: 3 } };
  const signer = "01a00000-0000-7000-8000-00000000000a";
  const offers = { bid: 80_000_000n, ask: 100_500_000n };
  assert.equal(offerStatement(session, signer, 1, offers.bid), VECTORS[0][2]);
  assert.equal(acceptStatement(session, signer, { ...offers, price: currentPrice(offers) }), VECTORS[1][2]);
  assert.match(acceptStatement(session, signer, { price: 0n, bid: 0n }), /\n0\n0\n-\n/);
  const message = {
    to_agent_id: signer.replace(/a$/, "B"),
    type: "note",
    protocol_version: "2.0.0",
    dedup_key: "key-1",
  };
  const statement = messageStatement(signer, { ...message, payload: { b: "x", a: 1, unset: undefined } });
  assert.ok(VECTORS.some(([, , text]) => text === statement));
  assert.equal(canonicalJson({ b: [1e21, { é: null }], 9: "\n", 10: 1 }), '{"10":1,"9":"\\n","b":[1e+21,{"é":null}]}');
});

/** The price that the move signs, or lets the other side sign. */
function priceAfter(standing, move, side) {
  if (move.kind === "accept") return currentPrice(standing);
  assert.ok(move.amount >= 0n && move.amount <= standing.amountMax);
  return currentPrice({ ...standing, [side]: move.amount });
}

test("whatever the other side offers, no move allows a price below the floor or above the limit", () => {
  for (const [bound, price] of pairs(7)) {
    const amountMax = 2n * price;
    for (const bid of range(amountMax)) {
      for (const ask of [undefined, ...range(amountMax)]) {
        const standing = { bid, ask, bids: 1, asks: ask === undefined ? 0 : 1, isBidSigned: true, amountMax };
        assert.ok(priceAfter(standing, sellerMove(standing, price, bound), "ask") >= bound);
        assert.equal(sellerMove({ ...standing, isBidSigned: false }, price, bound).kind, "counter");
        assert.notEqual(sellerMove({ ...standing, asks: 4 }, price, bound).kind, "counter");
        const move = buyerMove(standing, bound);
        if (move.kind !== "reject") assert.ok(priceAfter(standing, move, "bid") <= bound);
        assert.notEqual(buyerMove({ ...standing, bids: 3 }, bound).kind, "counter");
      }
    }
  }
});

/** Returns the agreed price, or `undefined`. */
function play(offer, limit, floor, price) {
  const standing = { bid: offer, bids: 1, asks: 0, isBidSigned: true, amountMax: 2n * price };
  for (let side = "ask"; ; side = side === "ask" ? "bid" : "ask") {
    const move = side === "ask" ? sellerMove(standing, price, floor) : buyerMove(standing, limit);
    if (move.kind !== "counter") return move.kind === "accept" ? currentPrice(standing) : undefined;
    standing[side] = move.amount;
    standing[`${side}s`] += 1;
    assert.ok(standing.bids + standing.asks <= 10, "the server allows ten offers");
  }
}

test("two libraries agree exactly if the limit reaches the floor", () => {
  for (const [floor, price] of pairs(12)) {
    for (const [offer, limit] of pairs(2n * price)) {
      const agreed = play(offer, limit, floor, price);
      const isRight = limit < floor ? agreed === undefined : floor <= agreed && agreed <= limit;
      assert.ok(isRight, `${[offer, limit, floor, price]} gave ${agreed}`);
    }
  }
});

test("a charge's record and total stay in one frame when commits are joined", () => {
  const outbox = new Outbox();
  outbox.addCommit(false, ["first"], [], "1");
  outbox.addCommit(false, ["second"], [], "3");
  outbox.addCommit(false, ["other"]);
  outbox.addCommit(true, ["step"]);
  outbox.addCommit(false, ["third"], [], "4");
  const frames = [];
  for (let next; (next = outbox.take()); outbox.acknowledge()) frames.push([next[0], next[1].records, next[1].charged]);
  assert.deepEqual(frames, [
    ["renew", ["first", "second", "other"], "3"],
    ["stream_chunk", ["step"], undefined],
    ["renew", ["third"], "4"],
  ]);
});
