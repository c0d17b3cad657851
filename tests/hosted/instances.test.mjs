// Listing, inspecting and deleting instances, by REST, the command line and the console.

import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { writeFile } from "node:fs/promises";
import { describe, test } from "node:test";
import { allPages, list } from "../harness/admin.mjs";
import { bareHost, storedInstance } from "../harness/bare-host.mjs";
import { launchBrowser } from "../harness/browser.mjs";
import { muster, scratch } from "../harness/cli.mjs";
import { becomes, World } from "../harness/hosted-world.mjs";

describe("instances", () => {
  const world = World.ofSuite(() => world.host("failing.mjs"), ["limits.hosted_tunnels_per_host_max=1"]);
  const names = async (q) => (await list(world.server, world.owner, "instances", { q })).map(({ name }) => name);

  test("one that is awake is shown, downloaded and deleted, and its neighbour stays", async (t) => {
    const {
      server,
      owner: { token },
    } = world;
    const [room, neighbour] = [await world.ready("room", "one"), await world.ready("room", "two")];
    await Promise.all([
      room.call("add"),
      room.call("keep", [9_000]),
      room.call("addLater", [3_600]),
      neighbour.call("add"),
    ]);
    const path = "/api/v1/admin/instances/Room/one";
    const shown = await server.ok("GET", path, { token });
    assert.deepEqual([shown.state, shown.timer_count, shown.timers[0].call], [{ count: 1 }, 1, "add"]);
    assert.deepEqual(
      (await allPages(server, world.owner, "instances", 1)).map(({ name }) => name),
      ["one", "two"],
    );

    const folder = await scratch();
    t.after(folder.remove);
    await writeFile(
      folder.file("db"),
      (await fetch(`${server.url}${path}/database`, { headers: { authorization: `Bearer ${token}` } })).body,
    );
    const read =
      "import sqlite3, sys; print(*sqlite3.connect(sys.argv[1]).execute('SELECT length(data) FROM kept').fetchone())";
    assert.equal(execFileSync("python3", ["-c", read, folder.file("db")]).toString(), "9000\n");

    await server.ok("DELETE", path, { token });
    await becomes(() => room.closes[0], [1001, "the agent was deleted"]);
    const again = await world.ready("room", "one");
    assert.deepEqual([await again.call("add"), await again.call("keep", [1]), await neighbour.call("add")], [1, 1, 2]);
    assert.deepEqual((await server.ok("GET", path, { token })).timers, []);
  });

  test("the command line needs no host, and takes any name", async () => {
    const key = await storedInstance(world.server, world.agent, "a/b? ü%20");
    const run = (...args) => muster([...args, "--token", world.owner.token], { env: { MUSTER_URL: world.server.url } });
    assert.ok((await run("instances", key.class)).stdout.includes(key.name));
    assert.deepEqual(JSON.parse((await run("instance", "show", key.class, key.name)).stdout).state, {
      title: key.name,
    });
    await run("instance", "remove", key.class, key.name);
    assert.deepEqual(await names(key.class), []);
    assert.match((await run("instance", "remove", key.class, key.name)).stderr, /not.found/i);
  });

  test("the console shows its state, and deletes it", async (t) => {
    const key = await storedInstance(world.server, world.agent, " <b>../+&");
    const browser = await launchBrowser();
    t.after(() => browser.close());
    const page = (await browser.newPage()).on("dialog", (dialog) => dialog.accept());
    await page.goto(`${world.server.url}/console/instances`);
    await page.fill("[name=token]", world.owner.token);
    await page.getByRole("button", { name: "Sign in" }).click();
    await page.getByRole("link", { name: key.name }).click();
    assert.deepEqual(JSON.parse(await page.textContent("pre")), { title: key.name });
    await page.getByRole("button", { name: "Delete instance" }).click();
    await becomes(() => names(key.class), []);
  });

  test("a host's tunnels are bounded, and lead only to its own classes", async () => {
    const { say, hears, closed } = await bareHost(world.server, await world.server.agent(), "own");
    for (const s of [1, 2]) say({ t: "tunnel_open", s, class: "own", name: "a", id: "rpc" });
    const { s, code } = await hears("tunnel_close");
    say({ t: "tunnel_open", s: 3, class: "room", name: "two", id: "rpc" });
    assert.deepEqual([s, code, await closed], [2, 1013, 1002]);
  });
});
