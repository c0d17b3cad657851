// The oldest and the newest versions of the clients that the manual names.

import assert from "node:assert/strict";
import { test } from "node:test";
import { STEP } from "../harness/conversations.mjs";
import { onQueues } from "../harness/queues.mjs";
import { a2aMessage, approve, contents, readA2a, resume, say, uiText, uiTools, uuid } from "./lib/doors.mjs";
import { scriptedWorker } from "./lib/worker.mjs";
import { doorsOf } from "./lib/world.mjs";

const world = onQueues();

/** Writes every sort of part, asks with a prompt, and loses its text once after the answer. */
async function everything({ write, end, answer, call, attempt }) {
  if (attempt > 2) return write("Done.");
  if (answer) {
    await write({ type: "tool_result", call: call.id, output: "paid" }, STEP, "lost");
    return end("fail", { error: "Lost.", retry: true, retry_in_ms: 0 });
  }
  await write(
    { type: "reasoning", text: "Hm." },
    { type: "file", url: "https://example.com/a.pdf", media_type: "application/pdf", name: "a.pdf" },
    { type: "data", name: "plan", id: "p", data: null },
    { type: "task", id: "sub", name: "research", status: "completed" },
    { type: "message", id: "m", text: "faster" },
    { ...call, id: "failing", extra: { "ai-sdk": { providerMetadata: { model: { signature: "s" } } } } },
    { type: "tool_result", call: "failing", error: "No." },
    { ...call, id: "denied" },
    { type: "tool_result", call: "denied", denied: true },
    "Well. ",
    call,
  );
  return end("release", { questions: [{ id: "ok", kind: "approval", call: call.id, prompt: "Pay?" }] });
}

async function setUp() {
  const fleet = await world.fleet();
  await scriptedWorker(fleet, { scripts: { everything } });
  return doorsOf(fleet);
}

/** What a framework's `Chat` adds to the class of `ai`. */
function chatState(messages) {
  return {
    status: "ready",
    messages,
    snapshot: structuredClone,
    pushMessage(message) {
      this.messages = [...this.messages, message];
    },
    replaceMessage(place, message) {
      this.messages = this.messages.with(place, structuredClone(message));
    },
  };
}

for (const name of ["ai-6-oldest", "ai-6", "ai-7-oldest", "ai"]) {
  test(`${name} reads every event, approves, and recovers from a lost worker as the manual says`, async () => {
    const [{ AbstractChat, DefaultChatTransport, validateUIMessages }, doors] = [await import(name), await setUp()];
    const transport = new DefaultChatTransport({ api: `${doors.url}/ai-sdk/${doors.target}`, headers: doors.headers });
    const data = [];
    const chat = new AbstractChat({ id: uuid(), transport, state: chatState([]), onData: (part) => data.push(part) });
    await chat.sendMessage({ text: "everything" });
    assert.ifError(chat.error);
    assert.deepEqual(data.at(-1).data, { id: "ok", prompt: "Pay?" });
    await approve(chat);
    await chat.sendMessage();
    if (/reset-step/.test(chat.error?.message)) {
      chat.messages = chat.messages.slice(0, -1);
      await chat.resumeStream();
    }
    assert.ifError(chat.error);
    const loaded = await validateUIMessages({ messages: (await doors.reload(chat.id)).messages });
    for (const answer of [chat.lastMessage, loaded.at(-1)]) {
      assert.equal(uiText(answer), "Well. Done.");
      assert.deepEqual(
        uiTools(answer).map(({ state }) => state),
        ["output-error", "output-denied", "output-available"],
      );
    }
  });
}

for (const name of ["ag-ui-oldest", "@ag-ui/client"]) {
  test(`${name} reads every event, approves, and takes lost text back`, async () => {
    const [{ HttpAgent }, doors] = [await import(name), await setUp()];
    const agent = new HttpAgent({ url: `${doors.url}/ag-ui/${doors.target}`, headers: doors.headers });
    await say(agent, "everything");
    await resume(agent, true);
    assert.deepEqual(contents(agent).slice(-3), ["Well. ", "paid", "Done."]);
  });
}

for (const name of ["a2a-oldest", "@a2a-js/sdk"]) {
  test(`${name} reads every event, approves, and takes lost text back`, async () => {
    const [{ ClientFactory }, doors] = [await import(`${name}/client`), await setUp()];
    const client = await new ClientFactory().createFromUrl(`${doors.url}/a2a/${doors.target}/`);
    const send = (...message) =>
      readA2a(client.sendMessageStream(a2aMessage(...message), { serviceParameters: doors.headers }));
    const { tasks } = await send("everything").then(async () => (await doors.rpc("ListTasks", {})).result);
    assert.equal((await send("yes", { taskId: tasks[0].id })).text, "Well. Done.");
  });
}

for (const name of ["openai-oldest", "openai"]) {
  test(`${name} reads an answer whole and as a stream`, async () => {
    const [{ default: OpenAI }, doors] = [await import(name), await setUp()];
    const { completions } = new OpenAI({ baseURL: `${doors.url}/openai/v1`, apiKey: doors.token }).chat;
    const { choices } = await completions.create(doors.completion("everything"));
    const chunks = await Array.fromAsync(await completions.create({ ...doors.completion("everything"), stream: true }));
    assert.equal(choices[0].message.content, "Well. \n\nPay?");
    assert.equal(chunks.map((chunk) => chunk.choices[0].delta.content ?? "").join(""), "Well. \n\nPay?");
  });
}
