// Versions of the agents' protocol: what agents may declare.

import assert from "node:assert/strict";
import { after, before, describe, test } from "node:test";
import { Server } from "../harness/server.mjs";
import { ROOMY } from "../harness/streams.mjs";

describe("protocol versions", () => {
  let server;
  before(async () => {
    server = await Server.start({ set: ROOMY });
  });
  after(() => server?.end());

  const register = (protocol_versions) => {
    register.count = (register.count ?? 0) + 1;
    const agent = {
      name: "A",
      did: `did:test:v-${process.pid}-${register.count}`,
      capabilities: ["code"],
      pricing_model: "fixed",
      protocol_versions,
    };
    return server.request("POST", "/api/v1/agents/register", { body: { agent } });
  };

  test("agents declare versions that exist, 1.0.0 and 1.1.0 when they do not say", async () => {
    for (const [declared, kept] of [
      [undefined, ["1.0.0", "1.1.0"]],
      [
        ["2.0.0", "1.0.0", "2.0.0"],
        ["1.0.0", "2.0.0"],
      ],
      [["2.0.0"], ["2.0.0"]],
    ]) {
      const answer = await register(declared);
      assert.deepEqual([answer.status, answer.data?.agent.protocol_versions], [201, kept], answer.text);
    }
    for (const wrong of [
      [],
      ["3.0.0"],
      ["1.2.0"],
      ["1.1.0", "0.9.0"],
      ["1.0"],
      ["v1.0.0"],
      [""],
      [1],
      "1.0.0",
      Array(17).fill("1.0.0"),
    ]) {
      const answer = await register(wrong);
      assert.deepEqual([answer.status, answer.error?.code], [422, "VALIDATION_ERROR"], JSON.stringify(wrong));
    }
  });
});
