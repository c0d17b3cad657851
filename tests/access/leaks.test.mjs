// Marked words in every private place of a task, and a search for them in all that each kind of outsider can read.

import assert from "node:assert/strict";
import { after, before, describe, test } from "node:test";
import { z } from "zod";
import { Worker } from "../../sdk/typescript/dist/index.js";
import { Canaries, WEBHOOKS_HERE } from "../harness/canaries.mjs";
import { Chat, act, appFor } from "../harness/conversations.mjs";
import { Fleet } from "../harness/queues.mjs";
import { Server, until } from "../harness/server.mjs";
import { record } from "../harness/step-records.mjs";
import { ROOMY } from "../harness/streams.mjs";
import { PUBLIC_TEXT, answerAsStaff, askStaff, failTry, plantWork } from "./lib/private-places.mjs";
import { Reader } from "./lib/reader.mjs";
import { staffToken } from "./lib/staff.mjs";

const SHOP = ["shop", "shop's owner"];
const SELLER = ["seller", "seller's owner"];
/** Each group of words, and the readers who may see it. The shop has the end users Ada and Bob, and buys from the seller. */
const READERS_OF = {
  seller: [...SELLER, "viewer"],
  shop: [...SHOP, "viewer"],
  ada: ["Ada", ...SHOP, ...SELLER, "viewer"],
  undeclared: [],
};

describe("private places", () => {
  const open = [];
  const canaries = Object.fromEntries(Object.keys(READERS_OF).map((group) => [group, new Canaries()]));
  const known = { tasks: [], agents: [], users: [], targets: [], conversations: ["own", "bought"], steps: [1, 2] };
  let [server, shop, seller, rival, ada, readers] = [];

  const everybody = (read) => Promise.all(Object.values(readers).map(read));

  async function track(task) {
    known.tasks.push(task.id);
    await everybody((reader) => reader.joinTopics());
  }

  /** Takes a task as far as its question for staff. */
  async function begin(fleet, worker, task, to, word) {
    await track(task);
    const claim = await worker.next();
    known.tasks.push(await plantWork(fleet, worker, claim, word));
    await askStaff(worker, claim, to, word);
    return { fleet, worker, claim, word };
  }

  async function finish({ fleet, worker, claim, word }, staff) {
    await answerAsStaff(fleet, staff, claim, word);
    await failTry(worker, await worker.next(), word, { retry: true });
    await failTry(worker, await worker.next(), word, { retry: false });
  }

  /** The seller gives back a task of a shared queue after a step, and a rival asks for it. */
  async function offerToRival(worker) {
    const shared = { capability: seller.capability, audience: "anybody" };
    const task = await shop.ok(shop.client, "POST", shared);
    const claim = await worker.next();
    const { word } = canaries.seller;
    await act(worker, "renew", claim, { records: [record(1, "load", { result: word("sharedresult") })] });
    await worker.push("work.ready", { slots: 0 });
    await act(worker, "release", claim);
    const { text } = await shop.ask(rival, `POST /${task.id}/claim`);
    readers.rival.seen.push({ channel: "route", place: "claim", text });
    await track(task);
  }

  /** A library's handler returns more than its output's schema has. */
  async function returnUndeclaredField() {
    const agent = await seller.agent({ capabilities: ["typed"] });
    const worker = new Worker({ url: server.url, key: agent.key });
    const result = { answer: "typed", cost: canaries.undeclared.word("field") };
    worker.task("typed", { output: z.object({ answer: z.string() }) }, () => result);
    const serving = worker.serve();
    const task = await shop.give({ capability: "typed", provider_agent_id: agent.id });
    await track(task);
    assert.equal((await shop.reaches(task, "completed")).output.answer, "typed");
    worker.stop();
    await serving;
    return task;
  }

  before(async () => {
    server = await Server.start({ set: [...ROOMY, WEBHOOKS_HERE, "webhooks.poll_ms=50"] });
    [shop, seller] = [await Fleet.make(server, open), await Fleet.make(server, open)];
    rival = await server.agent({ owner: await server.user(), capabilities: [seller.capability] });
    const [ownWorker, sellersWorker] = [await shop.worker({ records: {} }), await seller.worker({ records: {} })];
    known.agents.push(sellersWorker.agent.id, shop.client.id, rival.id);
    known.users.push(shop.owner.id, seller.owner.id);
    known.targets.push(shop.capability, sellersWorker.agent.id);

    const app = await appFor(shop, { targets: known.targets });
    const { word } = canaries.ada;
    ada = app.user(word("identity"), { metadata: { plan: word("claim") } });
    const credentials = {
      shop: shop.client,
      "shop's owner": shop.owner,
      seller: sellersWorker.agent,
      "seller's owner": seller.owner,
      rival,
      Ada: ada,
      Bob: app.user("bob"),
      viewer: await staffToken(server, "viewer@example.com", "viewer"),
    };
    const readerOf = ([name, who]) => [name, new Reader(server, who, known, open)];
    readers = Object.fromEntries(Object.entries(credentials).map(readerOf));
    await everybody((reader) => Promise.all([reader.addWebhook(), reader.connect()]));

    const fromSeller = { capability: seller.capability, provider_agent_id: sellersWorker.agent.id };
    const ownTurn = await new Chat(shop, "own", ada).send(word("message"));
    const own = await begin(shop, ownWorker, ownTurn, "owner", canaries.shop.word);
    const boughtTurn = await new Chat(shop, "bought", ada).send(word("message"), fromSeller);
    const bought = await begin(seller, sellersWorker, boughtTurn, "provider", canaries.seller.word);
    await everybody((reader) => reader.readAll());

    await finish(own, shop.client);
    await finish(bought, sellersWorker.agent);
    await offerToRival(sellersWorker);
    await track(await shop.give({ capability: "unserved", input: { token: ada.token } }));
    const last = await returnUndeclaredField();
    const isLastEvent = ({ place, text }) => place === "task.completed" && text.includes(last.id);
    await until("the webhooks are sent", () => readers.shop.seen.some(isLastEvent));
    await everybody((reader) => reader.readAll());
  });

  after(async () => {
    for (const close of open) close();
    await server?.end();
  });

  for (const [group, allowed] of Object.entries(READERS_OF)) {
    test(`the words of the group "${group}" reach nobody else`, () => {
      const { kinds, word } = canaries[group];
      const leaks = [];
      for (const [name, reader] of Object.entries(readers)) {
        if (allowed.includes(name)) continue;
        for (const kind of kinds) {
          const places = reader.placesOf(word(kind));
          if (places.length > 0) leaks.push(`${name} reads the ${kind} at ${places.join(", ")}`);
        }
      }
      assert.deepEqual(leaks, []);
    });
  }

  test("a viewer cannot read an end user's token", () => {
    assert.notDeepEqual(readers.shop.placesOf(ada.token), []);
    assert.deepEqual(readers.viewer.placesOf(ada.token.split(".").at(-1)), []);
  });

  test("the search reaches every channel, and finds the words where they belong", () => {
    const expected = {
      shop: ["route /api/v1/tasks/{id}/stream", "topic task_stream", "tool get_history"],
      "shop's owner": ["page /console/tasks/ID"],
      Ada: ["route /api/v1/conversations/{name}/turns", "route /ai-sdk/messages", "route /a2a GetTask"],
      viewer: ["page /console/tasks/ID"],
    };
    for (const [name, places] of Object.entries(expected)) {
      const found = readers[name].placesOf(PUBLIC_TEXT);
      for (const place of places) assert.ok(found.includes(place), `${name} at ${place}, but only at ${found}`);
    }

    const ofWork = ["checkpoint", "childinput", "cleanupinput", "lasterror", "log", "question", "stepresult"];
    for (const [group, kinds] of Object.entries({ seller: ofWork, shop: ofWork, ada: ["identity", "claim"] })) {
      const { word } = canaries[group];
      const isFound = (kind) => READERS_OF[group].some((name) => readers[name].placesOf(word(kind)).length > 0);
      assert.deepEqual(kinds.filter(isFound), kinds, group);
    }
  });
});
