// The checker's rules for failovers, dead connections and half-broken nodes. Each finding is provoked by a history that is right
// but for one thing.

import assert from "node:assert/strict";
import { describe, test } from "node:test";
import { check } from "./checker.mjs";

const PLAN = { t: 0, e: "plan", streams: [], nodes: ["n1", "n2", "n3"], direct: [] };
/** A failover that loses what was committed between 10 s and 12 s, and its reports. */
const LOSS = [
  { t: 10_000, e: "fault", id: 9, kind: "postgres", nodes: ["postgres"] },
  { t: 12_500, e: "loss", from: 10_000, to: 12_000 },
  { t: 13_000, e: "over", id: 9 },
  ...["log", "metric", "alert"].map((by) => ({ t: 14_000, e: "reported", by, certain: true, node: "n1" })),
];

const has = (fields) => (event) => Object.entries(fields).every(([name, value]) => event[name] === value);

function without(events, fields) {
  assert.ok(events.some(has(fields)), JSON.stringify(fields));
  return events.filter((event) => !has(fields)(event));
}

function changed(events, fields, change) {
  assert.ok(events.some(has(fields)), JSON.stringify(fields));
  return events.map((event) => (has(fields)(event) ? { ...event, ...change } : event));
}

/** One test for each `[title, events, ...kinds of problems]`. */
function cases(subject, rows) {
  describe(subject, () => {
    for (const [title, events, ...expected] of rows) {
      test(`${title}: ${expected.join(", ") || "right"}`, () => {
        const { problems } = check([...events, PLAN]);
        assert.deepEqual(
          problems.map(({ kind }) => kind),
          expected,
        );
      });
    }
  });
}

cases("reports of a loss", [
  ["log, metric and alert", LOSS],
  ["reported as possible", changed(LOSS, { e: "reported" }, { certain: false })],
  ["no alert", without(LOSS, { by: "alert" }), "a silent loss of commits"],
  ["after more than a minute", changed(LOSS, { by: "log" }, { t: 73_000 }), "a silent loss of commits"],
  ["only before the loss", changed(LOSS, { by: "log" }, { t: 9_000, certain: false }), "a silent loss of commits"],
  ["a failover that lost nothing", without(LOSS, { e: "loss" }), "a loss reported without cause"],
]);

/** Chunk n is acknowledged under seq q, and read. */
const chunk = (t, n, q) => [
  { t, e: "sent", c: "emitter", s: "s", n, h: `h${n}` },
  { t: t + 5, e: "ack", c: "emitter", s: "s", n, q },
  { t: t + 9, e: "read", c: "reader", s: "s", q, h: `h${n}` },
];
const stored = (n, q) => ({ t: 200_000, e: "stored", s: "s", q, h: `h${n}` });
const STREAM = [{ t: 0, e: "renewed", s: "s", window: 1, readers: ["reader"] }, ...chunk(1_000, 1, 1), stored(1, 1)];
const ABORT = ["emitter", "reader"].map((c) => ({ t: 20_000, e: "aborted", c, s: "s", why: "commits_lost" }));
/** The failover loses the second chunk. */
const CUT = [...STREAM, ...LOSS, ...chunk(11_000, 2, 2)];
const FAILED = [...CUT, ...ABORT];
const CRASHED = changed(CUT, { e: "loss" }, { crashed: "n2" });
/** The third chunk takes the seq of the lost one, which the reader already has. */
const REUSED = [...without(chunk(15_000, 3, 2), { e: "read" }), stored(3, 2), ...chunk(16_000, 4, 3), stored(4, 3)];
const RESTART = [
  { t: 20_000, e: "restart", c: "reader", s: "s" },
  ...[1, 2].map((q) => ({ t: 20_000 + q, e: "read", c: "reader", s: "s", q, h: `h${q}` })),
];

cases("streams", [
  ["the task fails", FAILED],
  ["the chunk is stored again, and the reader starts over", [...CUT, stored(2, 2), ...RESTART]],
  ["the task goes on without the chunk", CUT, "acknowledged and lost", "delivered and not stored"],
  ["the reader is not told", without(FAILED, { e: "aborted", c: "reader" }), "an end not told"],
  [
    "the task fails after two minutes",
    changed(FAILED, { e: "aborted" }, { t: 130_000 }),
    "a task that failed too late",
  ],
  ["an older chunk is missing", without(FAILED, { e: "stored" }), "acknowledged and lost"],
  [
    "seqs are reused before the task fails",
    [...FAILED, ...REUSED],
    "a hole in a stream",
    "a seq reused without a restart",
  ],
  ["the only witness crashed, and the task warns", [...CRASHED, ...REUSED, { t: 200_000, e: "warned", s: "s" }]],
  [
    "the only witness crashed, and the task fails at its end",
    [...CRASHED, ...REUSED, ...changed(ABORT, {}, { t: 190_000 })],
  ],
  ["the only witness crashed, and nothing is said", CRASHED, "acknowledged and lost", "delivered and not stored"],
  [
    "a node crashed that was not the stream's own",
    changed(changed([...FAILED, ...REUSED], { e: "loss" }, { crashed: "n2" }), { e: "renewed" }, { local: "n1" }),
    "a hole in a stream",
    "a seq reused without a restart",
  ],
  ["a stream that was idle fails", [...STREAM, ...LOSS, ...ABORT], "a task reset without cause"],
  ["a stream fails without a failover", [...STREAM, ...ABORT], "a task reset without cause"],
  ["a stream restarts without a failover", [...STREAM, ...RESTART.slice(0, 2)], "a task reset without cause"],
]);

/** The failover loses nothing, but a killed node cannot say so. */
const IN_DOUBT = [
  ...STREAM,
  { t: 5_000, e: "fault", id: 8, kind: "kill", nodes: ["n2"] },
  ...changed(without(LOSS, { e: "loss" }), { e: "reported" }, { certain: false }),
  ...RESTART.slice(0, 2),
];

cases("streams after a lossless failover", [
  ["a node is dead, a possible loss is reported, and the reader starts over", IN_DOUBT],
  ["nothing is reported", without(IN_DOUBT, { e: "reported" }), "a task reset without cause"],
  ["every node is alive", without(IN_DOUBT, { kind: "kill" }), "a task reset without cause"],
  ["the stream is newer", changed(IN_DOUBT, { e: "renewed" }, { t: 15_000 }), "a task reset without cause"],
  ["the task fails", [...IN_DOUBT, ...ABORT], "a task reset without cause"],
]);

/** The node is back before the failover, but its earlier process cannot testify. */
const EARLIER_KILL = [
  { t: 2_000, e: "fault", id: 8, kind: "kill", nodes: ["n2"] },
  { t: 4_000, e: "over", id: 8 },
];

cases("streams after a lossy failover that follows a kill", [
  ["a stream that was idle fails", [...STREAM, ...EARLIER_KILL, ...LOSS, ...ABORT]],
  [
    "seqs are reused before the task fails",
    [...FAILED, ...EARLIER_KILL, ...REUSED],
    "a hole in a stream",
    "a seq reused without a restart",
  ],
]);

const job = (t) => [
  { t, e: "job", id: "j", since: t - 10, answer: "1 2 " },
  { t: t + 2_000, e: "worked", id: "j", attempt: 1 },
  { t: 200_000, e: "outcome", id: "j", status: "completed", attempt: 1, answer: "1 2 " },
];
const ending = (t, outcome) => [...LOSS, ...changed(job(t), { e: "outcome" }, outcome)];

cases("jobs", [
  ["completed", job(1_000)],
  ["run again after the loss", ending(9_000, { attempt: 1_001 })],
  ["failed after the loss", ending(9_000, { status: "failed", error: "commits_lost" })],
  ["submitted during the loss, and gone", without([...LOSS, ...job(11_000)], { e: "outcome" })],
  ["submitted before the loss, and gone", without([...LOSS, ...job(9_000)], { e: "outcome" }), "an accepted task lost"],
  ["a word is missing", ending(9_000, { answer: "2 " }), "a hole in an answer"],
  ["still open", ending(9_000, { status: "in_progress" }), "a task that never ended"],
  ["run again long after the loss", ending(50_000, { attempt: 1_001 }), "a task reset without cause"],
  ["taken for restored", ending(50_000, { status: "failed", error: "store_restored" }), "a task reset without cause"],
  [
    "failed with nothing broken",
    ending(50_000, { status: "failed", error: "worker_lost" }),
    "a task that failed without cause",
  ],
  ["an ending that timed out", [{ t: 1, e: "ending", id: "j", reply: "timeout" }]],
  [
    "an ending that was limited",
    [{ t: 1, e: "ending", id: "j", reply: "rate_limited" }],
    "an ending refused by a rate limit",
  ],
]);

const mail = (t) => [
  { t, e: "mail", m: "m", once: true },
  { t: t + 5, e: "taken", m: "m", id: "1" },
  { t: t + 9, e: "got", m: "m" },
  { t: 200_000, e: "kept", id: "1", status: "acknowledged" },
];
const gone = (t) => [...LOSS, ...mail(t).slice(0, 2)];
const twice = (t) => [
  ...LOSS,
  ...changed(mail(t), { e: "got" }, { id: "1", once: true }),
  { t: t + 20, e: "fenced", id: "1" },
  { t: t + 9_000, e: "got", m: "m", id: "1", once: true },
];

cases("mailboxes", [
  ["received at /v1", mail(1_000)],
  ["acknowledged, but never received", without(mail(1_000), { e: "got" }), "an acknowledged message lost"],
  ["sent during the loss, and gone", gone(11_000)],
  ["sent after the loss, and gone", gone(12_001), "an acknowledged message lost"],
  [
    "sent during the loss, stored, and never received",
    [...LOSS, ...without(mail(11_000), { e: "got" })],
    "an acknowledged message lost",
  ],
  ["again after a lost acknowledgement", twice(11_000)],
  ["again after an acknowledgement that stands", twice(30_000), "a message that came after its acknowledgement"],
]);

const message = (t, n, q) => [
  { t, e: "published", ch: "log", n, q, since: t - 5 },
  { t, e: "heard", c: "plain", ch: "log", n, q },
  { t, e: "heard", c: "official", ch: "log", n },
  { t: 200_000, e: "retained", ch: "log", n, q },
];
const CHANNEL = [
  { t: 0, e: "asked", c: "plain", ch: "log", since: 0 },
  ...message(1_000, 1, 1),
  ...message(11_000, 2, 2),
];
const SHORTENED = [...LOSS, ...without(CHANNEL, { e: "retained", n: 2 })];
const again = (since, ...seqs) => [
  { t: 20_000, e: "asked", c: "plain", ch: "log", since },
  ...seqs.map((q) => ({ t: 20_001, e: "heard", c: "plain", ch: "log", n: q, q })),
];
const [MISSED, JUMPED] = [
  "a message that a subscriber missed",
  "a subscription that did not continue from its position",
];

cases("channels with history", [
  ["read twice on request", [...CHANNEL, ...again(0, 1, 2)]],
  ["the server's position beats the request", [...CHANNEL, ...again(0, 2)], JUMPED],
  ["the official client misses one", without(CHANNEL, { c: "official", n: 1 }), MISSED],
  ["a message is gone", without(CHANNEL, { e: "retained", n: 2 }), "a published message lost"],
  ["seqs jump after a loss", [...SHORTENED, ...message(15_000, 3, 1_000)]],
  ["a reused seq is skipped", without([...SHORTENED, ...message(15_000, 3, 2)], { e: "heard", n: 3 }), MISSED],
  ["a reused seq is sent without a word", [...SHORTENED, ...message(15_000, 3, 2)], JUMPED],
]);

const RECONNECT = [
  { t: 0, e: "observing", c: "observer" },
  { t: 10, e: "entered", c: "member", life: 1 },
  { t: 20, e: "shown", c: "observer", member: "member", life: 1 },
  { t: 1_000, e: "down", c: "member" },
  { t: 9_000, e: "entered", c: "member", life: 2 },
  { t: 9_100, e: "shown", c: "observer", member: "member", life: 2 },
  { t: 30_000, e: "quiet" },
];
const STALE = without(RECONNECT, { e: "shown", life: 2 });

cases("presence after a reconnect", [
  ["shown at once", RECONNECT],
  ["never shown", STALE, "stale metadata after a reconnect"],
  [
    "shown when the dead connection ends",
    changed(RECONNECT, { t: 9_100 }, { t: 20_000 }),
    "stale metadata after a reconnect",
  ],
  [
    "the dead connection takes the member along",
    [...RECONNECT, { t: 15_000, e: "shown", c: "observer", member: "member" }],
    "stale metadata after a reconnect",
  ],
  ["the observer is away", [...STALE, { t: 9_500, e: "down", c: "observer" }]],
  ["a link is cut", [...STALE, { t: 9_500, e: "fault", id: 1, kind: "partition", nodes: ["n1", "n2"] }]],
]);

const probe = (t, node, ready) => ({ t, e: "probe", node, ready });
const HALF_BROKEN = [
  probe(0, "n2", true),
  { t: 1_000, e: "fault", id: 1, kind: "lose-database", nodes: ["n2", "postgres"], unfit: "n2" },
  probe(12_000, "n2", false),
  { t: 60_000, e: "over", id: 1 },
  probe(63_000, "n2", true),
  { t: 100_000, e: "quiet" },
];
const OUTAGE = { t: 2_000, e: "fault", id: 2, kind: "postgres", nodes: ["postgres"] };
const [READY, UNREADY] = ["ready without being able to work", "a healthy node that was not ready"];

cases("readiness", [
  ["unready soon, and ready again", HALF_BROKEN],
  ["ready throughout", without(HALF_BROKEN, { ready: false }), READY],
  ["ready while the database is down for all", [...without(HALF_BROKEN, { ready: false }), OUTAGE]],
  ["a new node is ready for a moment", changed(HALF_BROKEN, { e: "fault" }, { isNew: true }), READY],
  ["never ready again", without(HALF_BROKEN, { t: 63_000 }), UNREADY],
  ["another node is unready", [...HALF_BROKEN, probe(20_000, "n1", false), probe(50_000, "n1", true)], UNREADY],
  [
    "unready while the database is down for all",
    [OUTAGE, probe(3_000, "n1", false), probe(50_000, "n1", true)],
    UNREADY,
  ],
  ["a removed node is listed", [{ t: 1, e: "remembered", text: "by n1" }], "a removed node that is still listed"],
]);
