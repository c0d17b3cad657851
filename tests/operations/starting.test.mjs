// What keeps a node from starting: a folder or port in use, and addresses that it may not listen on.

import assert from "node:assert/strict";
import path from "node:path";
import { after, test } from "node:test";
import { trackServers } from "../harness/cleanup.mjs";
import { muster, scratch } from "../harness/cli.mjs";
import { freePort } from "../harness/server.mjs";

const { start } = trackServers();

const files = await scratch();
after(() => files.remove());

test("a second node on the same folder is refused, unless the first was killed", async () => {
  const first = await start();
  const second = await muster(["serve", "--listen", `127.0.0.1:${await freePort()}`, "--data-dir", first.dataDir], {
    env: { MUSTER_ADMIN_TOKEN: "op_x" },
  });
  assert.notEqual(second.code, 0);
  assert.ok(second.stderr.length > 0);
  assert.doesNotMatch(second.stderr + second.stdout, /panic/i);
  await first.user("still writes");
  await first.kill();
  await first.startAgain();
  assert.equal(
    (await first.ok("GET", "/api/v1/admin/users", { token: first.adminToken })).length,
    1,
    "a dead process keeps nobody out",
  );
});

test("a port that is in use is named in the error", async () => {
  const first = await start();
  const second = await muster(
    ["serve", "--listen", `127.0.0.1:${first.port}`, "--data-dir", path.join(files.folder, "second")],
    { env: { MUSTER_ADMIN_TOKEN: "op_x" } },
  );
  assert.notEqual(second.code, 0);
  assert.match(second.stderr, new RegExp(`${first.port}`));
  assert.equal((await first.request("GET", "/ready")).status, 200);
});

test("beyond loopback plain HTTP is refused unless it is allowed", async () => {
  for (const host of ["0.0.0.0", "[::]"]) {
    const { code, stderr } = await muster(
      ["serve", "--listen", `${host}:${await freePort()}`, "--data-dir", path.join(files.folder, "plain")],
      { env: { MUSTER_ADMIN_TOKEN: "op_x" } },
    );
    assert.notEqual(code, 0, host);
    assert.match(stderr, /allow_plaintext/, host);
  }
  const port = await freePort();
  const allowed = await start({
    port,
    set: ["http.allow_plaintext=true", `http.listen="0.0.0.0:${port}"`],
    args: [],
  });
  assert.equal((await allowed.request("GET", "/ready")).status, 200);
});

test("an invalid address to listen on is refused", async () => {
  for (const listen of ["nowhere", "127.0.0.1", "127.0.0.1:99999", ":4000", ""]) {
    const { code, stderr } = await muster(
      ["serve", "--listen", listen, "--data-dir", path.join(files.folder, "nowhere")],
      { env: { MUSTER_ADMIN_TOKEN: "op_x" } },
    );
    assert.notEqual(code, 0, listen);
    assert.match(stderr, /listen/, listen);
  }
});
