// The two sides of ../channel-patterns.test.mjs, which describes them. The user has a peer's token, as a browser does.

import { Client } from "muster-agents/client";

const SUBTASKS = "runs/1/subtasks";
const INBOX = "users/ada/inbox";

async function waitFor(subscription, isWanted) {
  for (;;) {
    const { value: event } = await subscription.next();
    if (isWanted(event)) return event;
  }
}

const canSearch = ({ type, peer }) => type === "joined" && peer.metadata.capabilities?.includes("search");
const isReply = (peer, requestId) => (event) =>
  event.type === "direct" && event.from === peer.id && event.data.to === requestId;

async function plan() {
  const client = new Client();

  const subtasks = await client.subscribe(SUBTASKS, { presence: true, direct: true });
  const { peer: researcher } = await waitFor(subtasks, canSearch);
  await client.publish(SUBTASKS, { id: "s1", topic: "tides" });
  const { finding } = (await waitFor(subtasks, isReply(researcher, "s1"))).data;
  subtasks.close();

  const inbox = await client.subscribe(INBOX, { presence: true, direct: true });
  const { peer: user } = await waitFor(inbox, ({ type }) => type === "joined");
  for (const word of finding.split(" ")) await client.publish(INBOX, word);
  for (const stage of ["start", "chunk", "end"]) await client.sendToPeer(user.id, { tool: stage });

  await client.sendToPeer(user.id, { id: "q1", question: "Publish?" });
  const { decision } = (await waitFor(inbox, isReply(user, "q1"))).data;
  inbox.close();
  return { finding, decision };
}

async function research() {
  const client = new Client();
  for await (const { from, data } of await client.subscribe(SUBTASKS)) {
    await client.sendToPeer(from, { to: data.id, finding: `about ${data.topic}` });
    return;
  }
}

async function watchInbox() {
  const seen = { progress: [], tool: [] };
  const inbox = await new Client({ key: process.env.USER_TOKEN }).subscribe(INBOX, { direct: true });
  for await (const { type, from, data } of inbox) {
    if (type === "message") {
      seen.progress.push(data);
    } else if (data.tool) {
      seen.tool.push(data.tool);
    } else {
      await inbox.sendToPeer(from, { to: data.id, decision: "approve" });
      return seen;
    }
  }
}

async function respond() {
  const [, seen] = await Promise.all([research(), watchInbox()]);
  return seen;
}

console.log(JSON.stringify(process.argv[2] === "plan" ? await plan() : await respond()));
