// A large room whose peers have large metadata: no presence frame may be larger than a client accepts.

import assert from "node:assert/strict";
import { after, before, describe, test } from "node:test";
import { SignallingClient } from "@metered-ca/realtime";
import { App } from "../harness/realtime.mjs";
import { sockets } from "./lib/realtime-sdk.mjs";
import { Server, until } from "../harness/server.mjs";
import { sized } from "../harness/size.mjs";

/** All of them say this much, which is all a token may. */
const METADATA = { about: "x".repeat(4_000) };
/** Even the small room says three times the 512 KiB that a first `presence` carries. */
const PEERS = sized(400, 1_000);
/** As many come at a time. */
const AT_ONCE = 50;

describe(`a room of ${PEERS}`, () => {
  let server;
  let app;
  const clients = [];
  before(async () => {
    server = await Server.start();
    app = await App.make(server);
  });
  after(async () => {
    await server.end();
    for (const client of clients) client.close().catch(() => {});
  });

  test("every peer learns of every other, and no client closes", async () => {
    const come = async (name) => {
      const client = new SignallingClient({
        url: server.ws,
        tokenProvider: async () => app.token(name, { peerMetadata: METADATA }),
      });
      clients.push(client);
      client.known = new Set();
      client.on("presence", ({ joined, left }) => {
        for (const { peerId } of joined) client.known.add(peerId);
        for (const { peerId } of left) client.known.delete(peerId);
      });
      await client.connect();
      await client.subscribe("crowd");
    };
    for (let n = 0; n < PEERS; n += AT_ONCE) {
      await Promise.all(Array.from({ length: AT_ONCE }, (_, at) => come(`peer-${n + at}`)));
    }
    await until("all know all", () => clients.every(({ known }) => known.size === PEERS - 1), 60_000);
    assert.equal(sockets.length, PEERS, "nobody came twice");
    const latecomer = await app.peer("latecomer");
    assert.equal((await latecomer.join("crowd")).truncated, true);
    await latecomer.close();

    const heard = clients.map((client) => new Promise((resolve) => client.on("message", resolve)));
    await clients[0].publish("crowd", "hello");
    await Promise.all(heard.slice(1));
  });
});
