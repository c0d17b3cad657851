// Reads everything that a credential can reach. The routes, topics, tools and pages come from Muster's own descriptions
// and links, so a new one is read without being listed here.

import { once } from "node:events";
import { createServer, get } from "node:http";
import { text } from "node:stream/consumers";
import WebSocket from "ws";
import { submit } from "../../harness/admin.mjs";
import { send } from "../../harness/http.mjs";
import { headersOf, modern } from "../../harness/mcp.mjs";
import { events, operations } from "../../harness/openapi.mjs";

/** These describe Muster itself, and are large. */
const DOCUMENTS = /\.json$|^\/metrics$/;
const EVENT_STREAM = "text/event-stream";
const MOUNTS = ["/socket", "/socket/agent", "/socket/hirer", "/user_socket"];
const PAGES_MAX = 200;

/** Returns the template with each combination of values for its `{parameters}`. */
function filled(template, valuesFor) {
  const [, before, name, after] = template.match(/^(.*?)\{(\w+)\}(.*)$/) ?? [];
  if (!name) return [template];
  return valuesFor(name, before).flatMap((value) => filled(before + value + after, valuesFor));
}

/** Returns the empty query, and one for each optional parameter that can make a response show more. */
function queriesOf({ parameters = [] }) {
  const queries = [""];
  for (const { in: place, name, schema } of parameters) {
    if (place !== "query") continue;
    if ([schema.type].flat().includes("boolean")) queries.push(`?${name}=true`);
    if (name === "parts") queries.push("?parts=true&after=0");
  }
  return queries;
}

export class Reader {
  /** All that was read: `{ channel, place, text }`. */
  seen = [];
  #sockets = [];
  #topics = new Set();

  /**
   * `known` has the ids that the reader tries, by the name of their collection, such as `tasks`. It grows while the test
   * runs. `open` collects the functions that close the reader's connections.
   */
  constructor(server, who, known, open) {
    Object.assign(this, { server, who, known, open });
  }

  /** Returns the places where the reader has seen a word. */
  placesOf(word) {
    const places = this.seen.filter(({ text }) => text.includes(word));
    return [...new Set(places.map(({ channel, place }) => `${channel} ${place}`))];
  }

  /** Registers a webhook for all events, if the reader may have one. */
  async addWebhook() {
    const receiver = createServer(async (request, response) => {
      const body = await text(request);
      this.#note("webhook", JSON.parse(body).event, body);
      response.end();
    });
    await once(receiver.listen(0, "127.0.0.1"), "listening");
    this.open.push(() => receiver.close().closeAllConnections());
    const body = JSON.stringify({ url: `http://127.0.0.1:${receiver.address().port}/` });
    await send(`${this.server.url}/api/v1/webhooks`, { method: "POST", headers: headersOf(this.who), body });
  }

  /** Opens a socket at each mount that admits the reader. */
  async connect() {
    const credential = new URLSearchParams(this.who.key ? { api_key: this.who.key } : { token: this.who.token });
    for (const mount of MOUNTS) {
      const socket = new WebSocket(`${this.server.ws}${mount}/websocket?vsn=2.0.0&${credential}`);
      socket.on("message", (frame) => {
        const [, ref, topic, event] = JSON.parse(frame);
        this.#note("topic", topic.split(":")[0], String(frame));
        if (event === "phx_reply") socket.emit(`reply to ${ref}`);
      });
      if (!(await once(socket, "open").catch(() => false))) continue;
      this.open.push(() => socket.terminate());
      this.#sockets.push(socket);
    }
  }

  /** Joins every topic that it has not tried yet, and keeps listening. */
  async joinTopics() {
    const addresses = Object.values(events.channels).map(({ address }) => address);
    for (const topic of addresses.flatMap((address) => filled(address, (name) => this.#valuesOf(name)))) {
      if (topic.startsWith("/") || this.#topics.has(topic)) continue;
      this.#topics.add(topic);
      await this.#join(topic);
    }
  }

  async readAll() {
    await this.joinTopics();
    await this.#readRoutes();
    await this.#readEndpoints();
    await this.#callTools();
    await this.#readConsole();
  }

  #note(channel, place, text) {
    const entry = { channel, place, text };
    this.seen.push(entry);
    return entry;
  }

  /** `name` is a parameter such as `task_id`, or a collection. One that nobody knows gets a task and an agent. */
  #valuesOf(name) {
    const { tasks, agents } = this.known;
    return this.known[name.replace(/_id$/, "s")] ?? [...tasks.slice(0, 1), ...agents.slice(0, 1)];
  }

  async #join(topic) {
    const ref = String(this.#topics.size);
    const params = topic.startsWith("task_stream:") ? { after_seq: 0, parts: true } : {};
    for (const socket of this.#sockets) {
      socket.send(JSON.stringify([ref, ref, topic, "phx_join", params]));
      await once(socket, `reply to ${ref}`);
    }
  }

  async #get(place, path, accept) {
    const url = this.server.url + path;
    const headers = headersOf(this.who, { accept });
    if (accept === EVENT_STREAM) return this.#follow(place, url, headers);
    this.#note("route", place, (await send(url, { headers })).text);
  }

  /** Reads an event stream until the test ends. */
  async #follow(place, url, headers) {
    const request = get(url, { headers, agent: false }).on("error", () => {});
    this.open.push(() => request.destroy());
    const [response] = await once(request, "response");
    const entry = this.#note("route", place, "");
    response.setEncoding("utf8").on("data", (piece) => (entry.text += piece));
  }

  async #readRoutes() {
    const valuesFor = (_, before) => this.#valuesOf(before.split("/").at(-2));
    for (const [method, template, operation] of operations) {
      if (method !== "GET" || DOCUMENTS.test(template)) continue;
      const queries = queriesOf(operation);
      const types = Object.keys(operation.responses[200]?.content ?? { "*/*": {} });
      for (const path of filled(template, valuesFor)) {
        for (const type of types) await Promise.all(queries.map((query) => this.#get(template, path + query, type)));
      }
    }
  }

  /** The protocol endpoints are not in the OpenAPI document. */
  async #readEndpoints() {
    const { targets, conversations, tasks } = this.known;
    for (const target of targets) {
      for (const name of conversations) {
        await this.#get("/ai-sdk/messages", `/ai-sdk/${target}/${name}/messages`, "*/*");
        await this.#get("/ai-sdk/stream", `/ai-sdk/${target}/${name}/stream`, EVENT_STREAM);
      }
      const calls = [["ListTasks", { includeArtifacts: true }], ...tasks.map((id) => ["GetTask", { id }])];
      for (const [method, params] of calls) {
        const headers = headersOf(this.who, { "a2a-version": "1.0" });
        const body = JSON.stringify({ jsonrpc: "2.0", id: 1, method, params });
        const response = await send(`${this.server.url}/a2a/${target}`, { method: "POST", headers, body });
        this.#note("route", `/a2a ${method}`, response.text);
      }
    }
  }

  async #callTools() {
    const listed = await modern(this.server, this.who, "tools/list");
    for (const { name, annotations, inputSchema } of listed.message?.result?.tools ?? []) {
      if (!annotations?.readOnlyHint) continue;
      let calls = [{}];
      for (const [field, { minimum }] of Object.entries(inputSchema.properties ?? {})) {
        const isWait = /wait|timeout/.test(field);
        if (!isWait && !inputSchema.required?.includes(field)) continue;
        const values = isWait ? [minimum ?? 0] : this.#valuesOf(field.replace(/^conversation$/, "conversations"));
        calls = calls.flatMap((call) => values.map((value) => ({ ...call, [field]: value })));
      }
      const ask = (call) => modern(this.server, this.who, "tools/call", { name, arguments: call });
      for (const { text } of await Promise.all(calls.map(ask))) this.#note("tool", name, text);
    }
  }

  /** Follows the console's links, if the reader can sign in. */
  async #readConsole() {
    const signedIn = await submit(this.server, "sign-in", { token: this.who.token ?? this.who.key });
    const cookie = signedIn.headers.getSetCookie()[0]?.split(";")[0];
    if (!cookie) return;

    const paths = new Set(["/console/", ...this.known.tasks.map((id) => `/console/tasks/${id}`)]);
    for (const path of paths) {
      if (paths.size > PAGES_MAX) throw new Error(`the console has more than ${PAGES_MAX} pages`);
      const page = await send(this.server.url + path, { headers: { cookie } });
      this.#note("page", path.replaceAll(/[0-9a-f-]{36}/g, "ID"), page.text);
      for (const [, link] of page.text.replaceAll("&#x2f;", "/").matchAll(/<a [^>]*href="(\/console\/[^"?#]*)/g))
        paths.add(link);
    }
  }
}
