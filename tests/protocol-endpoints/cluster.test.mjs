// The doors on three nodes, where each request goes to another.

import assert from "node:assert/strict";
import { test } from "node:test";
import { onCluster } from "../harness/cluster.mjs";
import { Fleet } from "../harness/queues.mjs";
import { IS_FULL_SIZE } from "../harness/size.mjs";
import { testDoors } from "./lib/cases.mjs";
import { a2aMessage, artifactText, contents, readA2a, say, uiText } from "./lib/doors.mjs";
import { roundRobin } from "./lib/http.mjs";
import { doorsOf, withWorker } from "./lib/world.mjs";

const world = onCluster({ balancer: false });

testDoors(
  async (isEndUser) =>
    withWorker(await Fleet.make(world.one, world.open), {
      url: await roundRobin(world.open, world.nodes),
      user: isEndUser && "ada",
    }),
  { alternates: !IS_FULL_SIZE },
);

test("a draining node ends each response with its protocol's error, and another node completes it", async () => {
  const { doors, fleet, worker } = await withWorker(await Fleet.make(world.one, world.open), { url: world.two.url });
  const [chat, agent, a2a, mcp, { completions }, streamed] = [
    doors.chat(),
    doors.agent(),
    await doors.a2a(),
    await doors.mcp(),
    doors.openai().chat,
    {},
  ];
  const errorOf = (promise) =>
    promise.then(
      () => "none",
      ({ message }) => message,
    );
  const errors = Promise.all([
    mcp.call({ text: "hold" }).then(({ content }) => content[0].text),
    chat.sendMessage({ text: "hold" }).then(() => chat.error.message),
    new Promise((resolve) => say(agent, "hold", {}, { onRunErrorEvent: ({ event }) => resolve(event.message) })),
    errorOf(readA2a(a2a.sendMessageStream(a2aMessage("hold")), streamed)),
    errorOf(a2a.sendMessage(a2aMessage("hold"))),
    errorOf(completions.stream(doors.completion("hold")).finalContent()),
    errorOf(completions.create(doors.completion("hold"))),
  ]);
  await worker.holds(7);
  await world.two.stop();
  for (const error of await errors) assert.match(error, /stream_interrupted/);

  const other = await doorsOf(fleet, { url: world.three.url });
  const [resumed, rejoined] = [other.chat({ id: chat.id, messages: chat.messages }), other.agent(agent.threadId)];
  const called = (await other.mcp()).call({ task_id: /"(.*)"/.exec((await errors)[0])[1] });
  await Promise.all([resumed.resumeStream(), rejoined.runAgent(), worker.goOn(7)]);
  for (const { task } of worker.claims) await fleet.reaches(task, "completed");
  const fetched = await (await other.a2a()).getTask({ id: streamed.id });
  assert.deepEqual(
    [
      uiText(resumed.lastMessage),
      contents(rejoined)[1],
      artifactText(fetched.artifacts[0]),
      (await called).content[0].text,
    ],
    Array(4).fill("first second"),
  );
});
