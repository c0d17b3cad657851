// With every limit at its default, one end user sends and opens all that they may. Another of that app is served whole.
// The short run keeps the defaults for one door. For the others it lowers the limits, and the load with them.

import assert from "node:assert/strict";
import { test } from "node:test";
import { act, appFor, write } from "../harness/conversations.mjs";
import { range } from "../harness/hosted-load.mjs";
import { Fleet } from "../harness/queues.mjs";
import { Server } from "../harness/server.mjs";
import { sized } from "../harness/size.mjs";
import { HEADERS, rpc, SENDS } from "./lib/end-users.mjs";

/** Each has more turns than `turns_per_minute`, and more readers than `requests_max`. */
const AT_DEFAULTS = { set: [], appLimits: {}, message: "x".repeat(200_000), turnCount: 21, readerCount: 520 };
const LOWERED = {
  set: ["limits.large_bytes_max=16MiB"],
  appLimits: { turns_per_minute: 4, requests_max: 80 },
  message: "x".repeat(100_000),
  turnCount: 5,
  readerCount: 100,
};
/** Readers that get the large message again reach the user's share of memory before `requests_max`. */
const REFUSAL = /turns_per_minute|requests_max|RATE_LIMITED|stream_interrupted/;

/** A request that stays open while a turn runs. At the OpenAI and MCP doors, only the turn's own request does. */
const FOLLOWS = {
  rest: (_, { id }) => [`/api/v1/tasks/${id}/stream`],
  "ai-sdk": (target) => [`/ai-sdk/${target}/chat-0/stream`],
  "ag-ui": (target) => [`/ag-ui/${target}`, { threadId: "chat-0", runId: "again", messages: [] }],
  a2a: (target, { id }) => [`/a2a/${target}/`, rpc("SubscribeToTask", { id })],
};

for (const [door, send] of Object.entries(SENDS)) {
  const { set, appLimits, message, turnCount, readerCount } =
    door === "ai-sdk" ? AT_DEFAULTS : sized(LOWERED, AT_DEFAULTS);
  test(`${door}: an end user at their limits costs another no refusal and no interruption`, async (t) => {
    const server = await Server.start({ set });
    const [closing, open] = [new AbortController(), []];
    t.after(async () => {
      closing.abort();
      await Promise.all(open.map((close) => close()));
      await server.end();
    });
    const fleet = await Fleet.make(server, open);
    const app = await appFor(fleet, appLimits);
    const worker = await fleet.worker({ slots: 2 * turnCount + 2 });
    const request = (sub, [route, body]) =>
      fetch(server.url + route, {
        method: body ? "POST" : "GET",
        body: body && JSON.stringify(body),
        headers: {
          accept: body ? HEADERS.accept : "text/event-stream",
          authorization: `Bearer ${app.user(sub).token}`,
          "content-type": "application/json",
        },
        signal: closing.signal,
      });
    /** Begins a turn of the other user. Gives a function that ends the turn, and checks what she has read. */
    async function annAsks(chat) {
      const asking = request("ann", send(fleet.capability, chat, "hello"));
      let claim = await worker.next();
      while (claim.task.external_client !== "ann") claim = await worker.next();
      const reading = door === "rest" ? request("ann", FOLLOWS.rest(fleet.capability, claim.task)) : asking;
      await write(worker, claim, "FIRST");
      return async () => {
        await write(worker, claim, "LAST");
        await act(worker, "complete", claim);
        assert.match(await (await reading).text(), /FIRST.*LAST/s);
      };
    }
    const endEarlier = await annAsks("earlier");

    const [held, claims] = [[], []];
    for (const n of range(turnCount - 1)) {
      held.push(request("hog", send(fleet.capability, `chat-${n}`, message)).catch(() => {}));
      claims.push(await worker.next());
    }
    // The rate gives turns back as time passes, so on a busy machine the first of these are taken.
    const isRefused = async (n) =>
      assert.match(await (await request("hog", send(fleet.capability, `more-${n}`, "more"))).text(), REFUSAL);
    await Promise.any(range(turnCount).map(isRefused));
    if (FOLLOWS[door]) {
      const follow = () => request("hog", FOLLOWS[door](fleet.capability, claims[0].task));
      const readers = [];
      while (readers.length < readerCount) readers.push(...(await Promise.all(range(20).map(follow))));
      assert.match(await readers.at(-1).text(), REFUSAL);
      assert.equal(readers[0].status, 200);
      held.push(readers);
    }

    await endEarlier();
    await (await annAsks("later"))();
  });
}
