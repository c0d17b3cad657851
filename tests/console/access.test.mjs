// Who gets into the console's pages, forms and socket.

import assert from "node:assert/strict";
import { once } from "node:events";
import { before, test } from "node:test";
import WebSocket from "ws";
import { HASTY, LISTS, cookieOf, list, populate, submit } from "../harness/admin.mjs";
import { onNode } from "../harness/node.mjs";
import { until } from "../harness/server.mjs";
import { HOUR_MS } from "../harness/time.mjs";

onNode("access to the console", [...HASTY, "drills.enabled=true"], (world) => {
  let server;
  let fleet;
  const cookies = {};
  const newToken = (body) =>
    server.ok("POST", `/api/v1/admin/users/${fleet.user.id}/tokens`, { ...world.operator, body });
  before(async () => {
    server = await until("the node is there", () => world.server);
    fleet = await populate(world, "translate");
    const holders = {
      operator: world.operator,
      owner: fleet.user,
      stranger: await server.user(),
      reader: await newToken({ scopes: ["read"] }),
    };
    for (const [name, { token }] of Object.entries(holders)) cookies[name] = await cookieOf(server, token);
  });
  const get = (path, cookie = "") => server.request("GET", `/console/${path}`, { headers: { cookie } });

  /** The socket with its first rendering, or the reason that there is none. */
  const live = (page, headers) =>
    new Promise((resolve) => {
      const socket = new WebSocket(`${server.ws}/console/live?page=/console/${page}`, { headers });
      world.closers.push(() => socket.terminate());
      socket.on("message", (html) => resolve({ socket, html: String(html) }));
      socket.on("error", ({ message }) => resolve({ refused: message }));
      socket.on("close", (_, reason) => resolve({ refused: String(reason) }));
    });

  test("only the operator's and users' tokens sign in, and the cookie is no token", async () => {
    for (const [token, status] of [
      ["", 401],
      ["ap_wrong", 401],
      [fleet.client.key, 403],
      [(await newToken({ scopes: ["write"] })).token, 403],
    ]) {
      const answer = await submit(server, "sign-in", { token });
      assert.deepEqual([answer.status, answer.headers.getSetCookie()], [status, []]);
    }
    const answer = await submit(
      server,
      "sign-in",
      { token: ` ${fleet.user.token}\r\n` },
      { origin: server.url.replace("http", "https") },
    );
    assert.match(answer.headers.getSetCookie()[0], /Path=\/console;.* HttpOnly; SameSite=Lax; Secure$/);
    assert.ok(!Buffer.from(cookies.owner.split("=")[1], "base64url").includes(fleet.user.token));
    assert.equal(
      (await server.request("GET", "/api/v1/admin/agents", { headers: { cookie: cookies.operator } })).status,
      401,
    );
    for (const back of [
      "//elsewhere.invalid",
      "/console/../agents/page/x",
      "/console/%2e%2e/x",
      "/console/a?\r\nx: y",
    ]) {
      assert.equal(
        (await submit(server, "sign-in", { token: fleet.user.token, back })).headers.get("location"),
        "/console",
      );
    }
  });

  test("no page shows anything without a valid cookie", async () => {
    const pages = [
      ...LISTS,
      ...Object.values(fleet.details),
      `${fleet.details.task}/stream`,
      "nodes",
      "try",
      "search?q=Coder",
    ];
    for (const cookie of ["", `muster_console=${server.adminToken}`, cookies.operator.slice(0, -4)]) {
      for (const page of pages) assert.equal((await get(page, cookie)).status, 401, page);
      assert.match((await get("", cookie)).text, /<h1>Sign in/);
      assert.match((await live("agents", { cookie, origin: server.url })).refused, /40[13]/);
    }
  });

  test("a user sees nothing of another's, on a page or over its socket", async () => {
    for (const [page, mark] of [
      ...Object.entries(fleet.marks),
      ["", fleet.stuck.id],
      ["search?q=Coder", fleet.provider.id],
    ]) {
      for (const [who, cookie] of Object.entries(cookies)) {
        const { socket, html } = await live(page, { cookie, origin: server.url });
        socket.close();
        for (const text of [html, (await get(page, cookie)).text])
          assert.equal(text.includes(mark), who !== "stranger", `${page} for the ${who}`);
      }
    }
    for (const page of [...Object.values(fleet.details), `${fleet.details.task}/stream`]) {
      assert.deepEqual(
        [(await get(page, cookies.owner)).status, (await get(page, cookies.stranger)).status],
        [200, 404],
        page,
      );
      assert.equal((await live(page, { cookie: cookies.stranger, origin: server.url })).refused, "NOT_FOUND");
    }
    assert.equal((await get("nodes", cookies.owner)).status, 403);
  });

  test("a token that only reads watches a stream, and a user does not see the operator watching", async () => {
    const watch = (cookie) =>
      fetch(`${server.url}/console/${fleet.details.task}/stream`, { headers: { cookie, accept: "text/event-stream" } });
    const streams = [await watch(cookies.operator), await watch(cookies.reader)];
    const seenBy = async (who) => (await list(server, who, "connections", { q: "events" })).length;
    assert.deepEqual([await seenBy(world.operator), await seenBy(fleet.user)], [2, 1]);
    for (const { body } of streams) await body.cancel();
  });

  test("every change and the socket need the console's origin, and changes the right to make them", async () => {
    const [connection] = await list(server, fleet.user, "connections", { q: "browser-1" });
    const task = `tasks/${(await server.task(fleet.client, fleet.absent)).id}`;
    const { app, message } = fleet.details;
    const changes = [
      `${task}/reassign`,
      `${task}/cancel`,
      `${task}/retry`,
      `${message}/redeliver`,
      ...["pause", "resume", "run", "delete"].map((verb) => `schedules/${fleet.schedule.id}/${verb}`),
      `connections/${connection.id}/disconnect`,
      `${app}/keys`,
      `${app}/keys/${fleet.app.key.id}/revoke`,
    ];
    const fields = { provider: fleet.provider.did, type: "secret", name: "App", token: fleet.user.token };
    const status = async (path, headers) => (await submit(server, path, fields, headers)).status;
    for (const from of [
      {},
      { origin: "null" },
      { origin: "http://127.0.0.1:1" },
      { origin: `${server.url}.elsewhere.invalid` },
    ]) {
      const headers = { ...from, cookie: cookies.owner };
      for (const path of [...changes, "apps", "sign-in", "sign-out"])
        assert.equal(await status(path, headers), 403, path);
      assert.match((await live("agents", headers)).refused, /403/);
    }
    for (const path of changes) {
      const statuses = [];
      for (const cookie of ["", cookies.stranger, cookies.reader, cookies.owner])
        statuses.push(await status(path, { origin: server.url, cookie }));
      assert.deepEqual(statuses, [401, 404, 403, path.endsWith("/keys") ? 201 : 303], path);
    }
  });

  test("signing out ends every copy of the cookie with its live pages and streams, and no other session", async () => {
    const headers = { origin: server.url, cookie: await cookieOf(server, server.adminToken) };
    const [own, other] = [await live("apps", headers), await live("apps", { ...headers, cookie: cookies.operator })];
    const closed = once(own.socket, "close");
    const task = await server.task(fleet.client, fleet.absent);
    const stream = await fetch(`${server.url}/console/tasks/${task.id}/stream`, {
      headers: { ...headers, accept: "text/event-stream" },
    });
    assert.equal(stream.status, 200);

    assert.equal((await submit(server, "sign-out", {}, headers)).status, 303);
    await Promise.all([closed, Promise.allSettled([stream.text()])]);
    assert.equal((await get("users", headers.cookie)).status, 401);
    assert.equal((await submit(server, `tasks/${task.id}/cancel`, {}, headers)).status, 401);
    assert.match((await live("apps", headers)).refused, /40[13]/);

    assert.equal((await get("users", cookies.operator)).status, 200);
    assert.equal(other.socket.readyState, WebSocket.OPEN);
    other.socket.close();
  });

  test("a token has a bounded number of open pages, which end when it is revoked", async () => {
    const { token, credential } = await newToken({});
    const headers = { origin: server.url, cookie: await cookieOf(server, token) };
    const open = (await Promise.all(Array.from({ length: 40 }, () => live("apps", headers)))).filter(
      ({ socket }) => socket,
    );
    assert.equal(open.length, 32);
    const closed = open.map(({ socket }) => once(socket, "close"));
    await server.ok("DELETE", `/api/v1/admin/users/${fleet.user.id}/tokens/${credential.id}`, world.operator);
    await Promise.all(closed);
    assert.equal((await get("agents", headers.cookie)).status, 401);
  });

  test("revoking a token names the keys that it created and that still work", async () => {
    const { token, credential } = await newToken({});
    const key = await server.ok("POST", `/api/v1/agents/${fleet.client.id}/credentials`, { token, body: {} });
    const headers = { origin: server.url, cookie: cookies.operator };
    const page = await submit(server, `users/${fleet.user.id}/tokens/${credential.id}/revoke`, {}, headers);
    assert.match(await page.text(), new RegExp(`still work: ${key.credential.id}`));
  });

  test("a session outlasts a restart, and ends after twelve hours", async () => {
    await server.kill();
    await server.startAgain();
    const closed = once((await live("agents", { origin: server.url, cookie: cookies.operator })).socket, "close");
    await server.advanceClock(12 * HOUR_MS);
    await closed;
    assert.equal((await get("agents", cookies.operator)).status, 401);
  });
});
