// A node tells PostgreSQL's point-in-time recovery from its ordinary maintenance.

import assert from "node:assert/strict";
import { chmod, writeFile } from "node:fs/promises";
import path from "node:path";
import { test } from "node:test";
import { startOnOwnPostgres } from "../harness/own-postgres.mjs";
import { Fleet } from "../harness/queues.mjs";
import { until } from "../harness/server.mjs";

test("a claim survives VACUUM FULL and a crash of PostgreSQL, but not a recovery from its archive", async (t) => {
  const { postgres, server, open, stop } = await startOnOwnPostgres("point-in-time", ["jit = off"]);
  t.after(stop);
  const fleet = await Fleet.make(server, open);
  const [agent, task] = [await fleet.agent(), await fleet.give()];
  const { attempt } = await fleet.ok(agent, `POST /${task.id}/claim`, { lease_ms: 600_000 });
  async function renewalAfter(statement) {
    await server.kill();
    await postgres.query(statement);
    await postgres.kill();
    await postgres.launch();
    await until(
      "PostgreSQL accepts writes",
      async () => (await postgres.query("SELECT pg_is_in_recovery()"))[0][0] === "f",
    );
    await server.startAgain();
    return fleet.refusal(agent, `POST /${task.id}/renew`, { attempt });
  }
  assert.equal(await renewalAfter("VACUUM FULL FREEZE meta"), undefined);
  const signal = path.join(postgres.data, "recovery.signal");
  await writeFile(signal, "");
  await chmod(signal, 0o666);
  assert.equal(await renewalAfter("ALTER SYSTEM SET restore_command = 'false'"), "CLAIM_LOST");
});
