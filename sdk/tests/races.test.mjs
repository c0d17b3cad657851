// Runs the cases of races.json: how the clocks of a race's branches move, and how long they hold each other back.

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { test } from "node:test";
import { joinRace } from "../typescript/dist/worker/replay/race-order.js";
import { Records } from "../typescript/dist/worker/replay/records.js";

const CASES = JSON.parse(readFileSync(new URL("races.json", import.meta.url), "utf8"));

function run(actions) {
  const open = new Map();
  const started = new Map();
  let records = new Records([]);
  function participantOf(key, now) {
    if (key && !open.has(key)) {
      const [, parent, name] = key.match(/(.*)\/(.*)/);
      open.set(key, joinRace(participantOf(parent, now), name.length > 1 ? name : "branch", key, records, now));
      started.set(key, now);
    }
    return open.get(key);
  }
  for (const [now, action, key, value] of actions) {
    const own = participantOf(key, now);
    const since = started.get(key);
    const perform = {
      begin() {},
      recorded: () => (records = new Records([{ key, number: 1, revision: 1 }])),
      restore: () => own.restore({ ended_ms: value }),
      outcome: () => own.hold(own.positionOf(value)),
      timer: () => own.hold(own.positionOf(value), since),
      backoff() {
        own.backoff = { at: own.position(value).time, until: value, since };
        own.mayHaveEnded = () => false;
      },
      outside: () => own.recordOutsideWaitEnd(value, now),
      finish: () => own.finish(now),
      run() {
        own.end = own.position(now);
        own.resume(now, false);
      },
      leave() {
        own.isHeld = false;
        own.leave(now);
        open.delete(key);
      },
      "is at": () => assert.equal(own.position(now).time, value),
      "counts from": () => assert.equal(own.timerStart(now), value),
      "is held for": () =>
        assert.equal(
          Math.max(...[...own.competitors()].map((competitor) => competitor.delayMs(own, now, false))),
          value,
        ),
    };
    perform[action]();
  }
}

for (const [name, actions] of Object.entries(CASES)) test(name, () => run(actions));
