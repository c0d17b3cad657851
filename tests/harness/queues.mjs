// Clients and workers of queues.

import assert from "node:assert/strict";
import { EventEmitter, once } from "node:events";
import { after, afterEach, before } from "node:test";
import WebSocket from "ws";
import { credentialOf } from "./rest.mjs";
import { Server, until } from "./server.mjs";
import { Connections, ROOMY } from "./streams.mjs";

/** A socket on one topic, which emits its events and keeps them. */
export class Line extends EventEmitter {
  heard = [];
  #asked = new Map();
  #count = 0;

  static async open(node, agent, { topic = `agent:${agent.id}`, params = {}, keeps = true, mount } = {}) {
    mount ??= topic.startsWith("agent:") ? "/socket/agent" : "/socket";
    const socket = new WebSocket(`${node.ws}${mount}/websocket?api_key=${agent.key}&vsn=2.0.0`, {
      perMessageDeflate: false,
    });
    const line = Object.assign(new Line(), { agent, topic, socket });
    socket.on("message", (data) => {
      const [, ref, , event, payload] = JSON.parse(data);
      if (event === "phx_reply") return line.#answer(ref, payload.response);
      if (keeps) line.heard.push({ event, payload });
      return line.emit(`/${event}`, payload);
    });
    const heartbeat = setInterval(
      () => socket.readyState === 1 && socket.send('[null,"beat","phoenix","heartbeat",{}]'),
      20_000,
    ).unref();
    socket
      .on("error", () => undefined)
      .on("close", () => {
        clearInterval(heartbeat);
        for (const ref of line.#asked.keys()) line.#answer(ref, { reason: "closed" });
      });
    await once(socket, "open");
    line.joined = await line.push("phx_join", params);
    return line;
  }

  #answer(ref, response) {
    this.#asked.get(ref)?.(response);
    this.#asked.delete(ref);
  }

  /** Gives the response, which has a `reason` if it is a refusal. */
  async push(event, payload) {
    if (this.socket.readyState !== 1) return { reason: "closed" };
    const ref = String((this.#count += 1));
    this.socket.send(JSON.stringify(["1", ref, this.topic, event, payload]));
    return new Promise((resolve) => this.#asked.set(ref, resolve));
  }

  /** Says something about a claim. */
  say(event, { task, attempt }, more) {
    return this.push(`task.${event}`, { task_id: task.id, attempt, ...more });
  }

  all(name) {
    return this.heard.filter(({ event }) => event === name).map(({ payload }) => payload);
  }

  /** Takes the next event of a name out of those that were heard. */
  async next(name = "task.assigned", ms = undefined) {
    const at = () => this.heard.findIndex(({ event }) => event === name);
    await until(name, () => at() >= 0, ms);
    return this.heard.splice(at(), 1)[0].payload;
  }

  close() {
    this.socket.terminate();
  }
}

let fleets = 0;

/** A user with a client agent, and a capability that no other test has. What it opens is noted in `open`. */
export class Fleet {
  static async make(node, open, capability = `skill-${(fleets += 1)}`) {
    const owner = await node.user();
    return Object.assign(new Fleet(), { node, open, capability, owner, client: await node.agent({ owner }) });
  }

  agent(options) {
    return this.node.agent({ owner: this.owner, capabilities: [this.capability], ...options });
  }

  async line(agent, { at = this.node, ...options } = {}) {
    const line = await Line.open(at, agent, options);
    this.open.push(() => line.close());
    return line;
  }

  /** A socket with slots. `does` is called with each claim. */
  async worker({ agent, at, does, keeps, ...ready } = {}) {
    const line = await this.line(agent ?? (await this.agent()), { at, keeps });
    if (does) line.on("/task.assigned", (claim) => does(claim, line));
    line.ready = await line.push("work.ready", { slots: 1, ...ready });
    assert.ok(line.ready.lost, JSON.stringify(line.ready));
    return line;
  }

  /** A request below /api/v1/tasks, such as "POST /claim". */
  ask(agent, route, body, { at = this.node, headers } = {}) {
    const [method, path = ""] = route.split(" ");
    return at.request(method, `/api/v1/tasks${path}`, {
      ...credentialOf(agent),
      body: method === "GET" ? undefined : (body ?? {}),
      headers,
    });
  }

  async ok(...request) {
    const answer = await this.ask(...request);
    assert.ok(answer.status < 300, answer.text);
    return answer.data;
  }

  /** The code with which a request is refused. */
  async refusal(...request) {
    return (await this.ask(...request)).error?.code;
  }

  give(more, options) {
    return this.ok(this.client, "POST", { capability: this.capability, ...more }, options);
  }

  show({ id }) {
    return this.ok(this.client, `GET /${id}`);
  }

  /** The task, once it has a status. */
  reaches(task, status, ms) {
    return until(`the task is ${status}`, () => this.show(task).then((shown) => shown.status === status && shown), ms);
  }
}

/** A node whose clock can be moved, for the tests of the `describe` around it. */
export function onQueues(set = []) {
  const world = { open: [], connections: new Connections() };
  before(async () => (world.server = await Server.start({ set: [...ROOMY, "drills.enabled=true", ...set] })));
  afterEach(() => Promise.all([...world.open.splice(0).map((close) => close()), world.connections.close()]));
  after(() => world.server.end());
  world.fleet = (capability) => Fleet.make(world.server, world.open, capability);
  world.advance = (ms) => world.server.advanceClock(ms);
  /** Moves the clock in steps until a task has a status: the node may learn of a timeout's start only after a step. */
  world.advanceUntil = (fleet, task, status, stepMs) =>
    until(`the task is ${status}`, async () => {
      await world.advance(stepMs);
      const shown = await fleet.show(task);
      return shown.status === status && shown;
    });
  return world;
}
