// A node whose clock was wrong for a moment: nobody is shut out for longer than that.

import assert from "node:assert/strict";
import { after, before, describe, test } from "node:test";
import { handshakeStatus, query } from "../harness/bare.mjs";
import { Server, until } from "../harness/server.mjs";
import { HOUR_MS } from "../harness/time.mjs";

describe("a clock that goes ahead and comes back", () => {
  let server;
  before(async () => {
    server = await Server.start({ set: ["drills.enabled=true", "limits.ip_limit_exempt=[]"] });
  });
  after(() => server?.end());

  test("what had expired by it is valid again, and what was revoked is not, at a locked address too", async () => {
    const agent = await server.agent();
    const add = (body) => server.ok("POST", `/api/v1/agents/${agent.id}/credentials`, { key: agent.key, body });
    const expires_at = new Date(Date.now() + HOUR_MS).toISOString();
    const [key, revoked] = [await add({ expires_at }), await add({ expires_at })];
    await server.ok("DELETE", `/api/v1/agents/${agent.id}/credentials/${revoked.credential.id}`, { key: agent.key });
    const answers = async (secret) => [
      (await server.request("GET", "/api/v1/tasks", { key: secret })).status,
      await handshakeStatus(server, `/socket/agent/websocket${query({ api_key: secret })}`),
    ];
    for (const place of ["an address", "a locked address"]) {
      assert.deepEqual(await answers(key.api_key), [200, 101], place);
      await server.advanceClock(2 * HOUR_MS);
      assert.deepEqual(await answers(key.api_key), [401, 403], `${place}, while the clock is wrong`);
      await server.advanceClock(-2 * HOUR_MS);
      assert.deepEqual(await answers(key.api_key), [200, 101], `${place}, afterwards`);
      assert.deepEqual(await answers(revoked.api_key), [401, 403], `${place}, revoked`);
      let guesses = 0;
      await until(
        "the address is locked out",
        async () => (await server.request("GET", "/api/v1/tasks", { key: `ap_guess${guesses++}` })).status === 429,
      );
    }
  });
});
