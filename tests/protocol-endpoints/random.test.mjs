// Random parts, restarts, waits and stops. No client throws, and one that joins anywhere ends like one that was always there.

import assert from "node:assert/strict";
import { test } from "node:test";
import { validateUIMessages } from "ai";
import { DefaultChatTransport } from "ai-6";
import { Chat as Chat6 } from "ai-react-6";
import { act, Chat, STEP, write } from "../harness/conversations.mjs";
import { onQueues } from "../harness/queues.mjs";
import { until } from "../harness/server.mjs";
import { sized } from "../harness/size.mjs";
import { plain, readA2a, uiText, uiTools, uuid } from "./lib/doors.mjs";
import { doorsOf } from "./lib/world.mjs";

/**
 * Together these write every type of part, wait in every way, restart, stop and complete. In seed 95, a tool call stays open
 * during two questions.
 */
const FEW_SEEDS = [1, 3, 4, 5, 7, 9, 95];
const ALL_SEEDS = Array.from({ length: 300 }, (_, index) => index + 1);
const SEEDS = process.env.TEST_SEEDS?.split(",").map(Number) ?? sized(FEW_SEEDS, ALL_SEEDS);
const MOVES = 16;
const world = onQueues();

/** Chooses the outputs of one turn. */
class Script {
  calls = [];
  count = 0;

  constructor(seed) {
    this.state = Math.imul(seed, 0x9e3779b9);
  }

  pick(...choices) {
    this.state = (Math.imul(this.state, 1_664_525) + 1_013_904_223) >>> 0;
    return choices[Math.floor((this.state / 2 ** 32) * choices.length)];
  }

  call() {
    return this.pick("unknown", ...this.calls.slice(-2), ...this.calls.slice(-1));
  }

  outputs() {
    const word = `w${this.count++} `;
    const [done, parent] = [this.pick(undefined, true), this.pick(undefined, undefined, undefined, "sub")];
    const call = (text) => ({ type: "tool_call", id: `c${this.count}`, name: "pay", arguments: text, parent });
    const raw = (protocol, event) => [{ type: "raw", protocol, event }];
    const result = [
      {
        type: "tool_result",
        call: this.call(),
        ...this.pick({ output: word }, { output: null }, { error: word }, { denied: true }),
      },
    ];
    const outputs = this.pick(
      ...[[word], [STEP], result].flatMap((common) => [common, common]),
      [
        {
          type: this.pick("text", "text", "reasoning"),
          id: this.pick(undefined, `a${parent}`, `b${parent}`),
          text: word,
          done,
          parent,
        },
      ],
      [{ ...call(this.pick("", '{"eur":1}')), done }],
      [call('{"eur":'), this.pick(word, STEP), { ...call("2}"), done }],
      this.pick(
        [{ type: "task", id: "sub", name: "research", status: this.pick("in_progress", "completed", "failed") }],
        [{ type: "data", name: "plan", id: this.pick(undefined, "p"), data: this.pick(null, word), transient: done }],
        [{ type: "file", url: "data:text/plain;base64,AA==", media_type: "text/plain" }],
        [{ type: "message", id: word, text: word }],
      ),
      this.pick(
        raw("ag-ui", { type: this.pick("STEP_STARTED", "STEP_FINISHED"), stepName: "s" }),
        raw("ag-ui", { type: this.pick("REASONING_START", "REASONING_END", "TEXT_MESSAGE_END"), messageId: "r" }),
        raw(
          "ai-sdk",
          this.pick({ type: "source-url", sourceId: word, url: "https://example.com" }, { type: "text-end", id: "x" }),
        ),
      ),
    );
    if (outputs[0].type === "tool_call") this.calls.push(outputs[0].id);
    return outputs;
  }
}

/** Version 6 throws at `reset-step`, and then resumes. */
function aiSdkClient(chat, mayThrow = /^$/) {
  const repaired = async () => {
    while (chat.error) await (assert.match(chat.error.message, mayThrow) ?? chat.resumeStream());
  };
  return {
    join: () => chat.resumeStream().then(repaired),
    isThere: () => chat.messages.length > 0,
    async answer({ id, kind, call }, value) {
      const tools = uiTools(chat.lastMessage);
      const { toolCallId } = tools.find((tool) => tool.toolCallId.endsWith(`:${id}`)) ?? { toolCallId: call };
      await (kind === "approval"
        ? chat.addToolApprovalResponse({ id, approved: value })
        : chat.addToolOutput({ toolCallId, output: value }));
      await chat.sendMessage().then(repaired);
    },
    result: () => aiSdkResult(chat.lastMessage),
  };
}

function aiSdkResult(message) {
  const outcome = ({ state, output, errorText }) => (state === "output-denied" ? [state] : [state, output, errorText]);
  return {
    text: uiText(message),
    calls: uiTools(message).map((tool) => [tool.toolCallId, tool.input, ...outcome(tool)]),
  };
}

function agUiClient(agent) {
  return {
    join: () => agent.runAgent(),
    isThere: () => agent.messages.length > 0,
    answer({ id, call }, value) {
      if (agent.pendingInterrupts.length > 0)
        return agent.runAgent({ resume: [{ interruptId: id, status: "resolved", payload: value }] });
      agent.addMessage({ id: uuid(), role: "tool", toolCallId: call, content: value });
      return agent.runAgent();
    },
    result: () => ({
      text: agent.messages
        .filter(({ role, subagentRunId }) => role === "assistant" && !subagentRunId)
        .map(({ content }) => content ?? "")
        .join(""),
      reasoning: agent.messages
        .filter(({ role }) => role === "reasoning")
        .map(({ content }) => content)
        .join(""),
      calls: agent.messages.flatMap(({ toolCalls }) => toolCalls ?? []),
      results: agent.messages
        .filter(({ role }) => role === "tool")
        .map(({ toolCallId, content }) => `${toolCallId} ${content}`)
        .sort(),
    }),
  };
}

function clientMakers(doors, a2a, id) {
  const transport = new DefaultChatTransport({ api: `${doors.url}/ai-sdk/${doors.target}`, headers: doors.headers });
  return [
    () => aiSdkClient(doors.chat({ id: "chat", sendAutomaticallyWhen: undefined })),
    () => aiSdkClient(new Chat6({ id: "chat", transport }), /reset-step/),
    () => agUiClient(doors.agent("chat")),
    (seen = {}) => ({
      join: () => readA2a(a2a.resubscribeTask({ id }), seen),
      isThere: () => seen.id,
      result: () => ({ text: seen.text }),
    }),
  ];
}

async function play(seed, moves) {
  const [script, fleet, clients] = [new Script(seed), await world.fleet(), []];
  const [doors, line] = [await doorsOf(fleet), await fleet.worker()];
  const turn = await new Chat(fleet).send("go", { tries_max: 20 });
  const makers = clientMakers(doors, await doors.a2a(), turn.id);
  const join = async (sort) => {
    const client = Object.assign(makers[sort](), { sort, since: moves.length });
    clients.push(Object.assign(client, { running: client.join() }));
    await until("the client is there", client.isThere);
  };
  let claim = await line.next();
  const writeSome = (outputs = script.outputs()) => moves.push(outputs) && write(line, claim, ...outputs);
  const restart = async () => {
    moves.push("restart");
    claim = await act(line, "fail", claim, { error: "Lost.", retry: true, retry_in_ms: 0 }).then(() => line.next());
  };
  const wait = async () => {
    const [event, kind] = [script.pick("release", "release", "renew"), script.pick("approval", "tool", "input")];
    const [question, value] = [
      { id: `q${script.count++}`, kind, call: script.call() },
      kind === "approval" ? script.pick(true, false) : "given",
    ];
    moves.push([event, question, value]);
    await act(line, event, claim, { questions: [question] });
    const asked = clients.filter(({ answer }) => answer);
    await Promise.all(asked.map(({ running }) => running));
    if (event === "renew") await writeSome([`meanwhile${script.count} `]);
    const first = script.pick(...asked);
    first.running = first.answer(question, value);
    await until("the answer", async () => (await fleet.show(turn)).questions.length === 0);
    for (const client of asked.filter((client) => client !== first)) client.running = client.answer(question, value);
    if (event === "release") claim = await line.next();
  };
  await Promise.all([0, 1, 2, 3].map(join));
  for (let left = script.pick(MOVES, MOVES, MOVES / 2, 1); left > 0; left--) {
    await script.pick(...Array(5).fill(writeSome), restart, wait)();
    await join(script.pick(0, 0, 1, 2, 2, 3));
  }
  await script.pick(
    () => doors.stop("chat"),
    () => act(line, "complete", claim, { output: "result " }),
  )();
  await Promise.all([0, 1, 2].map(join));
  await Promise.all(clients.map(({ running }) => running));
  return { doors, clients };
}

for (const seed of SEEDS) {
  test(`clients that join at any point end with the same answer as the history, at seed ${seed}`, {
    timeout: 90_000,
  }, async (t) => {
    const moves = [];
    t.after(() => t.passed || t.diagnostic(JSON.stringify(moves)));
    const { doors, clients } = await play(seed, moves);
    const words = (text) => text.split(" ").sort();
    const [{ parts }] = await doors.turns("chat");
    const expected = words(uiText({ parts: parts.filter(({ parent }) => !parent) }));
    for (const { sort, since, result } of clients) {
      const named = (value) => ({ sort, since, ...plain(value) });
      assert.deepEqual(named(result()), named(clients.findLast((last) => last.sort === sort).result()));
      assert.deepEqual(words(result().text), expected);
    }
    const [, loaded = { parts: [] }] = await validateUIMessages({ messages: (await doors.reload("chat")).messages });
    assert.deepEqual(plain(aiSdkResult(loaded).calls), plain(clients[0].result().calls));
  });
}
