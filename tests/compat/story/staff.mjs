// Staff tokens of each role, and one that was revoked.

import assert from "node:assert/strict";
import { staffToken } from "../../access/lib/staff.mjs";

const TOKENS = "/api/v1/admin/staff-tokens";

const revoke = (server, { credential }) =>
  server.ok("DELETE", `${TOKENS}/${credential.id}`, { token: server.adminToken });

export async function fillStaff(server) {
  const operator = await staffToken(server, "ada@example.com", "operator");
  const viewer = await staffToken(server, "ben@example.com", "viewer");
  const revoked = await staffToken(server, "cleo@example.com", "operator");
  await revoke(server, revoked);
  return { unfinished: { operator, viewer, revoked } };
}

export async function continueStaff(server, { operator, viewer, revoked }) {
  /** The statuses of a read and of a write. */
  async function statusesOf({ token }) {
    const read = await server.request("GET", "/api/v1/admin/users", { token });
    const write = await server.request("POST", "/api/v1/admin/users", { token, body: { name: "Newcomer" } });
    return [read.status, write.status];
  }

  assert.deepEqual(await statusesOf(operator), [200, 201]);
  assert.deepEqual(await statusesOf(viewer), [200, 403]);
  assert.deepEqual(await statusesOf(revoked), [401, 401]);

  await revoke(server, operator);
  assert.deepEqual(await statusesOf(operator), [401, 401]);
}
