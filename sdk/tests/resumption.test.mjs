// Checks where a subscription starts on each connection, and which gaps it reports. All libraries share these cases.

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { test } from "node:test";
import { Resumption } from "../typescript/dist/client/channels/resumption.js";

const cases = JSON.parse(readFileSync(new URL("resumption.json", import.meta.url), "utf8"));

const shown = ({ type, seq, reason, peer }) => `${type} ${seq ?? reason ?? peer?.id ?? ""}`.trim();

for (const [name, { channel = "news", options, connections }] of Object.entries(cases)) {
  test(name, () => {
    const resumption = new Resumption(channel, options);
    for (const { start, frames, events } of connections) {
      resumption.receive({ type: "welcome", peerId: "me" });
      assert.deepEqual(JSON.parse(JSON.stringify(resumption.start())), start);
      assert.deepEqual(frames.flatMap((frame) => resumption.receive(frame)).map(shown), events);
    }
  });
}
