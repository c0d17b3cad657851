// Text that goes out as it is made: JavaScript cuts it between UTF-16 units, and models begin and end with nothing.

import assert from "node:assert/strict";
import { createHash } from "node:crypto";
import { after, before, describe, test } from "node:test";
import { collect, join, push } from "../harness/phoenix.mjs";
import { cast, Server, until } from "../harness/server.mjs";
import { complete, Connections, emitters, log, ROOMY } from "../harness/streams.mjs";

const CUT = "a😀b🚀🚀";
const joined = (chunks) => chunks.map(({ content }) => content).join("");

describe("pieces of a text", () => {
  const connections = new Connections();
  let server;
  before(async () => (server = await Server.start({ set: ROOMY })));
  after(async () => {
    await connections.close();
    await server?.end();
  });

  test("a character that was cut in two arrives whole, by whichever way its halves come", async () => {
    const { client, provider, task: first } = await cast(server);
    const paths = await emitters(connections, server, provider);
    for (const [name, emit] of [...Object.entries(paths), ["all in turn", null]]) {
      const task = name === "rest" ? first : await server.task(client, provider);
      const reader = await connections.reader(server, client, task);
      const ways = emit ? [emit] : Object.values(paths);
      for (const [n, content] of CUT.split("").entries()) {
        assert.deepEqual(
          await ways[n % ways.length](task, { content, idempotency_key: `k${n}` }),
          { seq: n + 1 },
          name,
        );
      }
      assert.deepEqual(
        await ways[0](task, { content: "\ud83d", idempotency_key: "k1" }),
        { seq: 2 },
        "a piece that comes again is known",
      );
      await until("all chunks", () => reader.chunks.length === CUT.length);
      assert.equal(reader.text(), CUT, name);
      assert.equal(joined(await log(server, client, task)), CUT, name);
    }
  });

  test("a half that stays alone is replaced, at the end of the text too", async () => {
    const { client, provider, task } = await cast(server);
    for (const content of ["a\ud83d", "b", "\ude00", "c\ud83d"]) await server.emit(task, provider, content);
    await complete(server, provider, task);
    const { data } = await server.request("GET", `/api/v1/tasks/${task.id}/stream`, { key: client.key });
    assert.equal(joined(data.chunks), "a\ufffdb\ufffdc\ufffd");
    assert.deepEqual(
      data.chunks.map(({ seq }) => seq),
      [1, 2, 3, 4, 5],
    );
  });

  test("an empty piece is taken by every way, and is no chunk", async () => {
    const { client, provider } = await cast(server);
    for (const [name, emit] of Object.entries(await emitters(connections, server, provider))) {
      const task = await server.task(client, provider);
      assert.deepEqual(await emit(task, { content: "" }), { seq: 0 }, name);
      assert.equal(
        (await server.ok("GET", `/api/v1/tasks/${task.id}`, { key: client.key })).status,
        "pending",
        "nothing has begun",
      );
      for (const [content, seq] of [
        ["a", 1],
        [" ", 2],
        ["\n", 3],
        ["", 3],
        ["b", 4],
        ["", 4],
      ]) {
        assert.deepEqual(await emit(task, { content }), { seq }, `${name} ${JSON.stringify(content)}`);
      }
      assert.equal(joined(await log(server, client, task)), "a \nb");
      await complete(server, provider, task);
      assert.equal((await emit(task, { content: "" })).reason, "task_not_active", name);
    }
  });

  test("on a task's channel, too, and over another connection in between", async () => {
    const { client, provider, task } = await cast(server);
    const sit = async (who, params = {}) => {
      const channel = (await connections.socket(server, "/socket", who.key)).channel(`task:${task.id}`, params);
      const seat = { channel, said: collect(channel, "output_stream") };
      assert.equal((await join(channel)).status, "ok");
      return seat;
    };
    const ok = async ({ channel }, event, payload) => {
      const answer = await push(channel, event, payload);
      assert.equal(answer.status, "ok", JSON.stringify(answer));
      return answer.response;
    };
    const reader = await sit(client);
    let writer = await sit(provider);
    for (const [n, chunk] of CUT.split("").entries()) {
      if (n === 2) writer = await sit(provider);
      assert.deepEqual(await ok(writer, "output_stream", { seq: n + 1, chunk }), { seq: n + 1 });
    }
    assert.deepEqual(await ok(writer, "output_stream", { seq: 3, chunk: CUT[2] }), { seq: 3, duplicate: true });
    assert.deepEqual(
      await ok(writer, "output_stream", { seq: CUT.length + 1, chunk: "" }),
      { seq: CUT.length + 1 },
      "nothing is taken, too",
    );
    const text = (chunks) =>
      chunks
        .toSorted((a, b) => a.seq - b.seq)
        .map(({ chunk }) => chunk)
        .join("");
    await until("all chunks", () => reader.said.length === CUT.length + 1);
    assert.equal(text(reader.said), CUT);
    const late = await sit(client, { replay: true });
    await until("the replay", () => late.said.length === CUT.length + 1);
    assert.equal(text(late.said), CUT);
    const checksum = createHash("sha256").update(CUT).digest("hex");
    await ok(writer, "output_complete", { checksum, total_size: Buffer.byteLength(CUT) });
  });

  test("half a character that was acknowledged survives a kill", async () => {
    const own = await Server.start({ set: ROOMY });
    try {
      const { client, provider, task } = await cast(own);
      for (const content of ["a", "\ud83d"]) assert.equal((await own.emit(task, provider, content)).status, 202);
      await own.kill();
      await own.startAgain();
      for (const content of ["\ude00", "b"]) assert.equal((await own.emit(task, provider, content)).status, 202);
      assert.equal(joined(await log(own, client, task)), "a😀b");
    } finally {
      await own.end();
    }
  });
});
