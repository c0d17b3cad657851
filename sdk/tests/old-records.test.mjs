// Checks the format numbers of step records, and the readers of formats 0 and 1.

import assert from "node:assert/strict";
import { test } from "node:test";
import { historyOf } from "../typescript/dist/client/history/history.js";
import { listFormatFor } from "../typescript/dist/old-records/message-lists.js";
import { isExactCopy, restoreError } from "../typescript/dist/worker/replay/error-copies.js";
import { Records } from "../typescript/dist/worker/replay/records.js";
import { overTheWire } from "./server.mjs";
import { park, TaskModel } from "./task-model.mjs";
import { CardDeclined } from "./thrown-errors.mjs";

const language = "TypeScript";

test("a record keeps its language and format when its state is replaced, and only a new record gets today's", () => {
  for (const [format, state] of [{}, { language }, { language, format: 2 }].entries()) {
    const records = new Records([{ key: "/sleep#1", number: 1, revision: 1, state: { ...state, until: 1 } }]);
    records.put("/sleep#1", { state: undefined });
    records.put("/sleep#2", {});

    const sent = overTheWire(records.takePending()).map((record) => record.state);
    assert.deepEqual(sent, [state, { language, format: 2 }]);
    assert.deepEqual([records.formatAt("/sleep#1"), records.formatAt("/sleep#2")], [format, 2]);
    assert.equal(records.lowestFormat, format);
  }
});

test("a record of a newer format fails the task before its handler runs", async () => {
  const model = new TaskModel();
  await model.run(park);
  for (const { state } of model.records.values()) state.format = 3;

  const { error, retry } = await model.run(() => assert.fail("the handler has run"));
  assert.deepEqual([error.type, retry], ["replay_diverged", false]);
  assert.match(error.message, /format 3.*Upgrade the worker's library/);
});

test("an error's summary gives a copy with its class and its simple fields", () => {
  const restored = (name) => restoreError(JSON.stringify({ class: name, name: "Error", message: "no", code: "c" }));
  assert.ok(restored("CardDeclined") instanceof CardDeclined && restored("RangeError") instanceof RangeError);
  assert.deepEqual([restored("Error").code, isExactCopy(restored("Error"))], ["c", false]);
});

test("each format decodes a file in its own way", () => {
  function textOf(format, hex, fields) {
    const url = `data:text/plain;base64,${Buffer.from(hex, "hex").toString("base64")}`;
    const parts = [{ type: "file", media_type: "text/plain", url, ...fields }];
    const [{ content }] = historyOf([{ message: { parts }, parts: [] }], listFormatFor(format)).openai();
    return content.split("\n")[1];
  }

  for (const [hex, fields, texts] of [
    ["4dfc80", {}, ["M\ufffd\ufffd", "Mü€", "M\ufffd\ufffd"]],
    ["4dfc80", { charset: "windows-1252" }, ["M\ufffd\ufffd", "Mü€", "Mü€"]],
    ["4dfc80", { media_type: "text/plain; charset=ISO-8859-1" }, ["Mü\x80", "Mü€", "M\ufffd\ufffd"]],
    ["fffe4d00fc00", { charset: "utf-16le" }, ["Mü", "Mü", "Mü"]],
    ["4772c3b6c39f6520696e20e282acc3", {}, Array(3).fill("Größe in €\ufffd")],
    ["4772f6df6520c3a9", {}, ["Gr\ufffd\ufffde é", "Größe Ã©", "Gr\ufffd\ufffde é"]],
    ["4d", { charset: "unknown" }, ["M", "M", undefined]],
  ]) {
    assert.deepEqual(
      [0, 1, 2].map((format) => textOf(format, hex, fields)),
      texts,
    );
  }
});
