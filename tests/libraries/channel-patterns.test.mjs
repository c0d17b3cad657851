// Three patterns of agents on realtime channels, on one library alone and with plain WebSocket peers on either side.
//
// The side `plan` is one agent. The side `respond` is a researcher and a user.
// 1. Planner: the agent finds a researcher by its capabilities in the channel's presence, and publishes a subtask. The
//    researcher returns its finding as a direct message.
// 2. Inbox: the agent publishes its progress to the user's channel, and sends the stages of a tool call directly.
// 3. Intervention: the agent asks the user directly, and waits for the reply that names its question.

import assert from "node:assert/strict";
import path from "node:path";
import { after, before, describe, test } from "node:test";
import { NODE } from "../harness/javascript.mjs";
import { App } from "../harness/realtime.mjs";
import { PATIENCE_MS, Server } from "../harness/server.mjs";
import { Project, PYTHON } from "./lib/project.mjs";

const SUBTASKS = "runs/1/subtasks";
const INBOX = "users/ada/inbox";
const COMMANDS = {
  python: [PYTHON, path.join(import.meta.dirname, "programs/channel_patterns.py")],
  typescript: [...NODE, "--no-opt", path.join(import.meta.dirname, "programs/channel-patterns.mjs")],
};

async function subscribeAndFind(peer, channel, isWanted) {
  await peer.ask({ type: "subscribe", channel });
  const { joined } = await peer.next((frame) => frame.channel === channel && frame.joined?.some(isWanted));
  return joined.find(isWanted).peerId;
}

async function replyFrom(peer, sender, requestId) {
  const { data } = await peer.next((frame) => frame.type === "direct" && frame.from === sender);
  assert.equal(data.to, requestId);
  return data;
}

async function planOverWebSocket(connect) {
  const planner = await connect("planner");
  const researcher = await subscribeAndFind(planner, SUBTASKS, ({ metadata }) =>
    metadata?.capabilities?.includes("search"),
  );
  planner.write({ type: "publish", channel: SUBTASKS, data: { id: "s1", topic: "tides" } });
  const { finding } = await replyFrom(planner, researcher, "s1");

  const user = await subscribeAndFind(planner, INBOX, () => true);
  for (const word of finding.split(" ")) await planner.ask({ type: "publish", channel: INBOX, data: word });
  for (const stage of ["start", "chunk", "end"]) planner.write({ type: "send", to: user, data: { tool: stage } });

  planner.write({ type: "send", to: user, data: { id: "q1", question: "Publish?" } });
  const { decision } = await replyFrom(planner, user, "q1");
  return { finding, decision };
}

async function respondOverWebSocket(connect) {
  const researcher = await connect("researcher", { peerMetadata: { capabilities: ["search"] } });
  const user = await connect("ada");
  await researcher.join(SUBTASKS);
  await user.join(INBOX);

  const subtask = await researcher.next("message");
  const finding = `about ${subtask.data.topic}`;
  researcher.write({ type: "send", to: subtask.from, data: { to: subtask.data.id, finding } });

  const seen = { progress: [], tool: [] };
  for (;;) {
    const { type, from, data } = await user.next((frame) => frame.type === "message" || frame.type === "direct");
    if (type === "message") {
      seen.progress.push(data);
    } else if (data.tool) {
      seen.tool.push(data.tool);
    } else {
      user.write({ type: "send", to: from, data: { to: data.id, decision: "approve" } });
      return seen;
    }
  }
}

describe("the planner, inbox and intervention patterns", { concurrency: 2 }, () => {
  let server;
  before(async () => (server = await Server.start()));
  after(() => server.end());

  async function runPatterns(t, planning, responding) {
    const project = await Project.empty(t);
    const app = await App.make(server);
    const planner = await server.agent({ owner: app.owner, capabilities: ["plan"] });
    const researcher = await server.agent({ owner: app.owner, capabilities: ["search"] });
    const user = await server.agent({ owner: app.owner, capabilities: ["read"] });
    await app.owned("PATCH", "", { agents: [planner.id, researcher.id, user.id] });

    async function connect(name, claims) {
      const peer = await app.peer(name, claims);
      t.after(() => peer.close());
      return peer;
    }

    async function runProgram(language, side, { key }) {
      const env = { MUSTER_URL: server.url, MUSTER_KEY: key, USER_KEY: user.key, USER_TOKEN: app.token("ada") };
      const { lines } = await project.start([...COMMANDS[language], side], env).succeeds();
      return lines[0];
    }

    const [outcome, seenByUser] = await Promise.all([
      planning === "plain" ? planOverWebSocket(connect) : runProgram(planning, "plan", planner),
      responding === "plain" ? respondOverWebSocket(connect) : runProgram(responding, "respond", researcher),
    ]);
    assert.deepEqual(outcome, { finding: "about tides", decision: "approve" });
    assert.deepEqual(seenByUser, { progress: ["about", "tides"], tool: ["start", "chunk", "end"] });
  }

  const options = { timeout: 3 * PATIENCE_MS };
  for (const language of Object.keys(COMMANDS)) {
    test(`${language} alone`, options, (t) => runPatterns(t, language, language));
    test(`${language} plans, and plain peers respond`, options, (t) => runPatterns(t, language, "plain"));
    test(`a plain peer plans, and ${language} responds`, options, (t) => runPatterns(t, "plain", language));
  }
});
