// The unmodified clients of all doors, for one target and one credential.

import assert from "node:assert/strict";
import { ClientFactory } from "@a2a-js/sdk/client";
import { SendMessageRequest } from "@a2a-js/sdk";
import { HttpAgent } from "@ag-ui/client";
import { Chat } from "@ai-sdk/react";
import { Client, StreamableHTTPClientTransport } from "@modelcontextprotocol/client";
import { TasksClientExtension } from "@modelcontextprotocol/client/ext/tasks";
import {
  DefaultChatTransport,
  lastAssistantMessageIsCompleteWithApprovalResponses,
  lastAssistantMessageIsCompleteWithToolCalls,
} from "ai";
import OpenAI from "openai";
import { until } from "../../harness/server.mjs";

export const uuid = () => crypto.randomUUID();
export const plain = (value) => JSON.parse(JSON.stringify(value));
export const uiText = (message) =>
  (message?.parts ?? [])
    .filter(({ type }) => type === "text")
    .map(({ text }) => text)
    .join("");
export const uiTools = (message) => message.parts.filter(({ toolCallId }) => toolCallId);
export const contents = ({ messages }) =>
  messages.filter(({ role, content }) => content && role !== "reasoning").map(({ content }) => content);
export const artifactText = (artifact) => artifact?.parts.map(({ content }) => content.value).join("") ?? "";
export const userSays = (...texts) =>
  texts.map((content, place) => ({ role: place % 2 ? "assistant" : "user", content }));
export const endsWith = (chat, text) =>
  until(`"${text}"`, () => chat.status === "ready" && uiText(chat.lastMessage).endsWith(text));

export function chatAt(api, { headers, body, ...options } = {}) {
  const sendAutomaticallyWhen = (chat) =>
    lastAssistantMessageIsCompleteWithApprovalResponses(chat) || lastAssistantMessageIsCompleteWithToolCalls(chat);
  return new Chat({ transport: new DefaultChatTransport({ api, headers, body }), sendAutomaticallyWhen, ...options });
}

export function approve(chat, approved = true, reason = undefined) {
  const asked = chat.lastMessage.parts.find(({ state }) => state === "approval-requested");
  assert.ok(asked, chat.error ?? JSON.stringify(chat.lastMessage));
  return chat.addToolApprovalResponse({ id: asked.approval.id, approved, reason });
}

export function say(agent, content, ...more) {
  agent.addMessage({ id: uuid(), role: "user", content });
  return agent.runAgent(...more);
}

export function resume(agent, payload, parameters) {
  return agent.runAgent({
    resume: agent.pendingInterrupts.map(({ id }) => ({ interruptId: id, status: "resolved", payload })),
    ...parameters,
  });
}

export function a2aMessage(text, fields, configuration) {
  return SendMessageRequest.fromJSON({
    message: { messageId: uuid(), role: "ROLE_USER", parts: [{ text }], ...fields },
    configuration,
  });
}

/** Reads an A2A stream into `seen`: the task's id, its states and the text of its answer. */
export async function readA2a(events, seen = {}) {
  Object.assign(seen, { text: "", states: [] });
  for await (const { payload } of events) {
    const { id, artifacts, artifact, append, status } = payload.value;
    if (artifacts)
      Object.assign(seen, { id, text: artifactText(artifacts.find(({ artifactId }) => artifactId === "answer")) });
    if (artifact?.artifactId === "answer") seen.text = (append ? seen.text : "") + artifactText(artifact);
    if (status) seen.states.push(status.state);
  }
  return seen;
}

export class Doors {
  constructor(url, target, { key, token = key }) {
    Object.assign(this, { url, target, token, headers: { authorization: `Bearer ${token}` } });
  }

  /** A POST if there is a body. Gives { status, headers, text, json }. */
  async fetch(path, body, headers) {
    const sent =
      body === undefined ? {} : { method: "POST", body: typeof body === "string" ? body : JSON.stringify(body) };
    const response = await fetch(this.url + path, {
      ...sent,
      headers: { ...this.headers, "content-type": "application/json", ...headers },
    });
    const text = await response.text();
    return {
      status: response.status,
      headers: response.headers,
      text,
      json: /^\s*[[{]/.test(text) ? JSON.parse(text) : undefined,
    };
  }

  async rpc(method, params) {
    return (await this.fetch(`/a2a/${this.target}`, { jsonrpc: "2.0", id: 7, method, params })).json;
  }

  async turns(name) {
    return (await this.fetch(`/api/v1/conversations/${name}/turns`)).json.data;
  }

  stop(name) {
    return this.fetch(`/ai-sdk/${this.target}/${name}/stop`, {});
  }

  chat(options) {
    return chatAt(`${this.url}/ai-sdk/${this.target}`, { headers: this.headers, ...options });
  }

  /** A chat as a page has it after a reload. */
  async reload(id, options) {
    return this.chat({ id, messages: (await this.fetch(`/ai-sdk/${this.target}/${id}/messages`)).json, ...options });
  }

  agent(threadId, options) {
    return new HttpAgent({ url: `${this.url}/ag-ui/${this.target}`, headers: this.headers, threadId, ...options });
  }

  async joined(threadId) {
    const agent = this.agent(threadId);
    await agent.runAgent();
    return agent;
  }

  /** Its methods send the credential. */
  async a2a() {
    const client = await new ClientFactory().createFromUrl(`${this.url}/a2a/${this.target}/`);
    const methods = ["sendMessage", "sendMessageStream", "resubscribeTask", "getTask", "listTasks", "cancelTask"];
    return Object.fromEntries(
      methods.map((name) => [
        name,
        (params, more) => client[name](params, { serviceParameters: this.headers, ...more }),
      ]),
    );
  }

  openai() {
    return new OpenAI({ baseURL: `${this.url}/openai/v1`, apiKey: this.token });
  }

  completion(...texts) {
    return { model: this.target, messages: userSays(...texts) };
  }

  /** With `tasks` it speaks 2026-07-28 and has that extension; otherwise it has the client's `options`. */
  async mcp({ tasks: hasTasks, options = {} } = {}) {
    const tasks = new TasksClientExtension();
    const modern = { extensions: [tasks], capabilities: { elicitation: {} }, versionNegotiation: { mode: "auto" } };
    const client = new Client({ name: "test", version: "1" }, hasTasks ? modern : options);
    await client.connect(
      new StreamableHTTPClientTransport(new URL(`${this.url}/mcp/tools/${this.target}`), {
        requestInit: { headers: this.headers },
      }),
    );
    return {
      client,
      tasks,
      call: (args) => (hasTasks ? tasks : client).callTool({ name: this.target, arguments: args }),
    };
  }
}
