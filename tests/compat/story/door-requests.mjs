// What the client of each door sends, as { path, body, headers }.
//
// `start` sends a message, `resume` answers the question that it leads to, and `stored` reads what the node has kept of both.
// Each gets the `name` of the conversation and, once there is one, the id of the `task`.
// An answer `arrives` as a "stream", "whole" at the end, or "later" as a handle that `poll` reads.

export const TARGET = "cashier";
export const QUESTION = "may-pay";
export const CALL = { type: "tool_call", id: "pay-1", name: "pay", arguments: '{"eur":10}', done: true };

const TEXT = "Pay 10 EUR.";

const aiSdkMessage = { id: "m1", role: "user", parts: [{ type: "text", text: TEXT }] };
const aiSdkPost = (body) => ({ path: `/ai-sdk/${TARGET}`, body: { trigger: "submit-message", ...body } });
const aiSdk = {
  arrives: "stream",
  start: ({ name }) => aiSdkPost({ id: name, messages: [aiSdkMessage] }),
  resume({ name, task }) {
    const approval = { id: QUESTION, approved: true };
    const part = { type: "tool-pay", toolCallId: CALL.id, state: "approval-responded", input: { eur: 10 }, approval };
    return aiSdkPost({
      id: name,
      messageId: task,
      messages: [aiSdkMessage, { id: task, role: "assistant", parts: [part] }],
    });
  },
  stored: ({ name }) => ["messages", "stream"].map((what) => ({ path: `/ai-sdk/${TARGET}/${name}/${what}` })),
};

const agUiRun = (threadId, runId, more) => ({
  path: `/ag-ui/${TARGET}`,
  body: { threadId, runId, state: {}, messages: [], tools: [], context: [], forwardedProps: {}, ...more },
});
const agUi = {
  arrives: "stream",
  start: ({ name }) => agUiRun(name, "run-1", { messages: [{ id: "m1", role: "user", content: TEXT }] }),
  resume: ({ name }) =>
    agUiRun(name, "run-2", { resume: [{ interruptId: QUESTION, status: "resolved", payload: true }] }),
  stored: ({ name }) => [agUiRun(name, "run-3")],
};

const a2aCall = (method, params) => ({ path: `/a2a/${TARGET}/`, body: { jsonrpc: "2.0", id: 1, method, params } });
const a2aMessage = (messageId, text, more) => ({
  message: { messageId, role: "ROLE_USER", parts: [{ text }], ...more },
});
const a2a = (arrives, method) => ({
  arrives,
  start: ({ name }) => a2aCall(method, a2aMessage("m1", TEXT, { contextId: name })),
  resume: ({ name, task }) => a2aCall(method, a2aMessage("m2", "yes", { contextId: name, taskId: task })),
  stored: ({ name, task }) => [a2aCall("GetTask", { id: task }), a2aCall("ListTasks", { contextId: name })],
});

const openAiTools = [{ type: "function", function: { name: CALL.name, parameters: { type: "object" } } }];
function openAi(arrives) {
  const complete = (...later) => ({
    path: "/openai/v1/chat/completions",
    body: {
      model: TARGET,
      stream: arrives === "stream",
      tools: openAiTools,
      messages: [{ role: "user", content: TEXT }, ...later],
    },
  });
  return {
    arrives,
    // The protocol has no approvals: its client runs the tool.
    questionKind: "tool",
    start: () => complete(),
    resume({ answers }) {
      const choices = [answers[0].data].flat().flatMap(({ choices = [] }) => choices);
      const [{ id }] = choices.flatMap(({ message, delta = message }) => delta.tool_calls ?? []);
      const call = { id, type: "function", function: { name: CALL.name, arguments: CALL.arguments } };
      return complete({ role: "assistant", tool_calls: [call] }, { role: "tool", tool_call_id: id, content: "paid" });
    },
    stored: () => [],
  };
}

function mcpCall(method, params) {
  const version = "2026-07-28";
  const capabilities = { elicitation: {}, extensions: { "io.modelcontextprotocol/tasks": {} } };
  const _meta = {
    "io.modelcontextprotocol/protocolVersion": version,
    "io.modelcontextprotocol/clientCapabilities": capabilities,
    "io.modelcontextprotocol/clientInfo": { name: "test", version: "1" },
  };
  const name = params.name ?? params.taskId;
  return {
    path: `/mcp/tools/${TARGET}`,
    headers: {
      accept: "application/json, text/event-stream",
      "mcp-protocol-version": version,
      "mcp-method": method,
      ...(name && { "mcp-name": name }),
    },
    body: { jsonrpc: "2.0", id: 1, method, params: { ...params, _meta } },
  };
}
const mcp = {
  arrives: "later",
  start: ({ name }) => mcpCall("tools/call", { name: TARGET, arguments: { text: TEXT, conversation: name } }),
  resume: ({ task }) =>
    mcpCall("tasks/update", { taskId: task, inputResponses: { [QUESTION]: { action: "accept", content: {} } } }),
  poll: ({ task }) => mcpCall("tasks/get", { taskId: task }),
  stored: (run) => [mcp.poll(run)],
};

export const DOORS = {
  "ai-sdk": aiSdk,
  "ag-ui": agUi,
  a2a: a2a("stream", "SendStreamingMessage"),
  "a2a-whole": a2a("whole", "SendMessage"),
  openai: openAi("stream"),
  "openai-whole": openAi("whole"),
  mcp,
};

/** How clients find the target. */
export const DISCOVERY = [
  { path: `/a2a/${TARGET}/.well-known/agent-card.json` },
  { path: "/openai/v1/models" },
  mcpCall("tools/list", {}),
];
