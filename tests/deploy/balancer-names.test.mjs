// Nodes by names that only /etc/hosts knows, behind deploy/haproxy.cfg: they stay, whatever a name server says of them.

import assert from "node:assert/strict";
import dgram from "node:dgram";
import { test } from "node:test";
import { freePort, sleep } from "../harness/server.mjs";
import { BALANCERS } from "./lib/balancers.mjs";
import { StandIn } from "./lib/stand-in.mjs";

/** HAProxy takes a name without an answer for gone after 30 s, unless it is told otherwise. */
const LONGER_MS = 35_000;

/** A name server that knows no name. */
async function ignorant() {
  const socket = dgram.createSocket("udp4");
  let asked = 0;
  socket.on("message", (question, { port, address }) => {
    asked++;
    const answer = Buffer.from(question);
    // An answer, to a question that recursion was wanted and is to be had for: no such name.
    answer.writeUInt16BE(0x8183, 2);
    socket.send(answer, port, address);
  });
  await new Promise((resolve) => socket.bind(0, "127.0.0.1", resolve));
  return { resolver: `127.0.0.1:${socket.address().port}`, asked: () => asked, end: () => socket.close() };
}

test("nodes stay whose names no name server knows", async () => {
  const node = await StandIn.start();
  const server = await ignorant();
  const names = { MUSTER_NODE_1: `localhost:${node.port}` };
  const balancers = [];
  try {
    for (const resolver of [
      {},
      { MUSTER_RESOLVER: server.resolver },
      { MUSTER_RESOLVER: `127.0.0.1:${await freePort()}` },
    ]) {
      balancers.push(await BALANCERS.haproxy([node], { ...names, ...resolver }));
    }
    await sleep(LONGER_MS);
    assert.ok(server.asked() > 10, "it was asked all the time");
    for (const balancer of balancers) assert.equal((await fetch(`${balancer.url}/ordinary`)).status, 200);
  } finally {
    for (const balancer of balancers) await balancer.end();
    server.end();
    await node.end();
  }
});
