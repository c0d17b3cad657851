// The server states the charset of stored files, inline files and callbacks.

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { describe, test } from "node:test";
import { Chat } from "../harness/conversations.mjs";
import { dataUrl, Files, KIB } from "../harness/files.mjs";
import { onQueues } from "../harness/queues.mjs";

const { encodings } = JSON.parse(readFileSync(new URL("../../sdk/tests/spellings.json", import.meta.url)));
const ROWS = encodings.map((row) => ({ ...row, bytes: Buffer.from(row.hex, "hex") }));
const PIECE_BYTES = 256 * KIB;

const byName = (charsets) => Object.fromEntries(ROWS.map(({ name }, place) => [name, charsets[place]]));
const EXPECTED = byName(ROWS.map(({ charset }) => charset));

describe("the charset", () => {
  const world = onQueues();

  async function charsetOf(files, bytes, type, params) {
    const { id } = await files.upload(bytes, { type });
    const answer = await files.ask("GET", `/${id}/charset?${new URLSearchParams(params)}`);
    assert.equal(answer.status, 200, answer.text);
    return answer.data.charset;
  }

  test("of a stored file follows its bytes, and the type of its upload or of its part", async () => {
    const files = new Files(world.server, (await world.fleet()).client);
    for (const { name, bytes, media_type, charset } of ROWS) {
      assert.equal(await charsetOf(files, bytes, media_type), charset, name);
      assert.equal(await charsetOf(files, bytes, "text/csv", { media_type }), charset, name);
    }
    assert.equal(await charsetOf(files, Buffer.alloc(0), "text/csv"), undefined);
  });

  test("of a stored file is found after a long ASCII start, also at the end of a piece", async () => {
    const files = new Files(world.server, (await world.fleet()).client);
    const undeclared = ROWS.filter(({ name }) => name === "UTF-8" || name.startsWith("undeclared"));
    for (const { name, bytes, charset } of undeclared) {
      for (const length of [2 * PIECE_BYTES - 2, 2 * PIECE_BYTES - 1, 2 * PIECE_BYTES + 9]) {
        const late = Buffer.concat([Buffer.alloc(length, "1;2\n"), bytes]);
        assert.equal(await charsetOf(files, late, "text/csv"), charset, `${name} after ${length} bytes`);
      }
    }
    const wide = Buffer.from(`${"a".repeat(PIECE_BYTES)}é`, "utf16le");
    assert.equal(await charsetOf(files, wide, "text/csv; charset=utf-16le"), "utf-16le");
  });

  test("of an inline file is on its part only on request, and replaces what the sender wrote there", async () => {
    const fleet = await world.fleet();
    const chat = new Chat(fleet);
    const parts = ROWS.map(({ bytes, media_type }) => ({
      type: "file",
      media_type,
      url: dataUrl(bytes, "text/plain"),
      charset: "koi8-r",
    }));
    await fleet.worker({ agent: await fleet.agent() });
    const turn = await chat.send({ parts }, { context: [{ role: "user", parts }] });
    const history = (query) => fleet.ok(fleet.client, `GET /${turn.id}/history${query}`);

    for (const [{ message, context }] of [await chat.turns({ charsets: true }), await history("?charsets=true")]) {
      assert.deepEqual(byName(message.parts.map(({ charset }) => charset)), EXPECTED);
      assert.deepEqual(context[0].parts, message.parts);
    }
    for (const [{ message }] of [await chat.turns(), await history("")]) assert.deepEqual(message.parts, parts);
  });

  test("of a callback is stated beside its unchanged bytes", async () => {
    const fleet = await world.fleet();
    const agent = await fleet.agent();
    const worker = await fleet.worker({ agent, records: {} });
    const { id } = await fleet.give();
    await worker.next();
    const { url } = await fleet.ok(agent, `POST /${id}/callbacks`, { name: "paid" });
    for (const { bytes, media_type } of ROWS)
      assert.ok((await fetch(url, { method: "POST", body: bytes, headers: { "content-type": media_type } })).ok);

    const events = await fleet.ok(agent, `GET /${id}/events`);
    assert.deepEqual(byName(events.map(({ charset }) => charset)), EXPECTED);
    assert.deepEqual(
      events.map(({ text, base64 }) => (text === undefined ? Buffer.from(base64, "base64") : Buffer.from(text))),
      ROWS.map(({ bytes }) => bytes),
    );
  });
});
