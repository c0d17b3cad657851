// Chats whose attachments together are far larger than a request may be, with each door's real client.

import assert from "node:assert/strict";
import { randomBytes } from "node:crypto";
import { describe, test } from "node:test";
import { write } from "../harness/conversations.mjs";
import { dataUrl, Files, partFor, sha256 } from "../harness/files.mjs";
import { onQueues } from "../harness/queues.mjs";
import { sized } from "../harness/size.mjs";
import { idIn, query } from "../harness/stored.mjs";
import { a2aMessage, contents, readA2a, say, uiText } from "./lib/doors.mjs";
import { doorsOf, withWorker } from "./lib/world.mjs";

const [COUNT, BYTES] = [sized(3, 20), sized(400_000, 5_000_000)];
/** The short size has an eighth of the default limits, which its attachments exceed together. */
const LIMITS = sized(["limits.http_body_bytes_max=1152KiB", "limits.task_document_bytes_max=1MiB"], []);
const PDF = "application/pdf";

/** For each door: a chat, as a function that attaches some bytes and gives the answer. */
const CHATS = {
  "the AI SDK"(doors) {
    const chat = doors.chat({ id: "chat" });
    return async (bytes, filename) => {
      await chat.sendMessage({
        text: "Read",
        files: [{ type: "file", mediaType: PDF, filename, url: dataUrl(bytes) }],
      });
      return chat.error ?? uiText(chat.lastMessage);
    };
  },
  "AG-UI"(doors) {
    const agent = doors.agent("chat");
    return async (bytes) => {
      await say(agent, [
        { type: "document", source: { type: "data", mimeType: PDF, value: bytes.toString("base64") } },
      ]);
      return contents(agent).at(-1);
    };
  },
  async A2A(doors) {
    const client = await doors.a2a();
    return async (bytes, filename) => {
      const parts = [{ raw: bytes.toString("base64"), mediaType: PDF, filename }];
      return (await readA2a(client.sendMessageStream(a2aMessage("", { contextId: "chat", parts })))).text;
    };
  },
  "chat completions"(doors) {
    const messages = [];
    return async (bytes, filename) => {
      messages.push({ role: "user", content: [{ type: "file", file: { filename, file_data: dataUrl(bytes) } }] });
      messages.push(
        (await doors.openai().chat.completions.create({ model: doors.target, messages })).choices[0].message,
      );
      return messages.at(-1).content;
    };
  },
  "the Responses API"(doors) {
    const input = [];
    return async (bytes, filename) => {
      input.push({ role: "user", content: [{ type: "input_file", filename, file_data: dataUrl(bytes) }] });
      const response = await doors.openai().responses.create({ model: doors.target, input });
      input.push(...response.output);
      return response.output_text;
    };
  },
};

describe("attachments", () => {
  const world = onQueues(LIMITS);

  /** A worker as a release has it: it reads its turn's file from the claim, and answers with the hash. */
  async function hashing(options) {
    const fleet = await world.fleet();
    const does = async (claim, line) => {
      const { url } = claim.task.input.message.parts.find(({ type }) => type === "file");
      await write(line, claim, sha256(Buffer.from(url.split(",")[1] ?? "", "base64")));
      await line.say("complete", claim);
    };
    await fleet.worker({ does, keeps: false });
    return { fleet, doors: await doorsOf(fleet, options) };
  }

  for (const [door, begin] of Object.entries(CHATS)) {
    test(`do not end a chat at ${door}, and each is stored once`, async () => {
      const { fleet, doors } = await hashing();
      const attach = await begin(doors);
      for (let number = 0; number < COUNT; number += 1) {
        const bytes = randomBytes(BYTES);
        assert.equal(await attach(bytes, `${number}.pdf`), sha256(bytes), `attachment ${number}`);
      }
      const client = idIn(world.server, fleet.client);
      const stored = await query(world.server, `SELECT count(*), sum(size) FROM files WHERE client = ${client}`);
      assert.equal(stored, `${COUNT}|${COUNT * BYTES}`);
      const inputs = await query(world.server, `SELECT max(length(input)) FROM tasks WHERE client = ${client}`);
      assert.ok(Number(inputs) < 20_000, inputs);
    });
  }

  test("come back to a reloaded page as addresses, which a regenerated turn's worker gets as content", async () => {
    const { doors } = await hashing({ user: "ada" });
    const bytes = randomBytes(100_000);
    await CHATS["the AI SDK"](doors)(bytes, "a.pdf");
    const chat = await doors.reload("chat");
    const { url } = chat.messages[0].parts.find(({ type }) => type === "file");
    assert.ok(url.startsWith(`${world.server.url}/api/v1/files/`), url.slice(0, 80));
    assert.ok(bytes.equals(Buffer.from(await (await fetch(url)).arrayBuffer())));
    assert.ok(JSON.stringify((await doors.joined("chat")).messages).includes("/content?expires="));
    await chat.regenerate();
    assert.equal(uiText(chat.lastMessage), sha256(bytes));
  });

  test("stay inline for a page behind a backend, which cannot attach another user's file", async () => {
    const { fleet, doors } = await hashing();
    const bytes = randomBytes(100_000);
    await CHATS["the AI SDK"](doors)(bytes, "a.pdf");
    const { url } = (await doors.reload("chat")).messages[0].parts.find(({ type }) => type === "file");
    assert.ok(url === dataUrl(bytes), url.slice(0, 80));

    const adas = await new Files(world.server, fleet.client).upload("x", { external_client: "ada" });
    const messages = [{ id: "m", role: "user", parts: [{ type: "file", mediaType: PDF, url: adas.url }] }];
    const refused = await doors.fetch(`/ai-sdk/${doors.target}?external_client=ben`, { id: "chat", messages });
    assert.equal(refused.json.errors[0].details.file_id, adas.id);
  });

  test("that are too large to import are rejected, also in an edit of the first turn", async () => {
    const { doors, worker } = await withWorker(await world.fleet());
    const said = (id, text) => ({ id, role: "user", parts: [{ type: "text", text }] });
    const messages = [said("a", "x".repeat(sized(1_300_000, 10_000_000))), said("b", "hi")];
    const post = (body) => doors.fetch(`/ai-sdk/${doors.target}`, { id: "chat", ...body });
    const refused = await post({ messages });
    assert.deepEqual([refused.status, worker.claims.length], [413, 0]);
    assert.match(refused.text, /imports all earlier messages/);

    assert.equal((await post({ messages: messages.slice(1) })).status, 200);
    assert.equal((await post({ messages, messageId: "b" })).status, 413);
    assert.equal((await post({ messages: [...messages, said("c", "more")] })).status, 200);
  });

  test("of a worker reach a page as addresses", async () => {
    const fleet = await world.fleet();
    const does = async (claim, line) => {
      const file = await new Files(world.server, line.agent).upload("report", { task_id: claim.task.id });
      await write(line, claim, partFor(file));
      await line.say("complete", claim);
    };
    await fleet.worker({ does });
    const doors = await doorsOf(fleet, { user: "ada" });
    const chat = doors.chat({ id: "chat" });
    await chat.sendMessage({ text: "Report" });
    for (const { lastMessage } of [chat, await doors.reload("chat")]) {
      const { url } = lastMessage.parts.find(({ type }) => type === "file");
      assert.equal(await (await fetch(url)).text(), "report");
    }
  });
});
