// Staff tokens: their lifetime, what is recorded about the person, and what a viewer cannot do or read.

import assert from "node:assert/strict";
import { once } from "node:events";
import { before, test } from "node:test";
import WebSocket from "ws";
import { cookieOf, HASTY, populate, submit } from "../harness/admin.mjs";
import { muster } from "../harness/cli.mjs";
import { answers } from "../harness/conversations.mjs";
import { Terminal } from "../harness/manual.mjs";
import { onNode } from "../harness/node.mjs";
import { assertRefused } from "../harness/rest.mjs";
import { cast, Server, until } from "../harness/server.mjs";
import { readByFetch } from "../harness/sse.mjs";
import { rate } from "../harness/streams.mjs";
import { DAY_MS } from "../harness/time.mjs";
import { Cast } from "./lib/access.mjs";
import { REFUND_REQUESTS } from "./lib/refunds.mjs";
import { SECRET, staffToken } from "./lib/staff.mjs";

const ADA = "ada@example.com";
const TOKENS = "/admin/staff-tokens";
const RATES = ["requests", "owned_requests"].map((name) => `limits.${name}_per_credential=${rate(2, 1, DAY_MS)}`);

onNode("staff tokens", [...HASTY, "drills.enabled=true"], (world) => {
  let server;
  let parties;
  let ada;
  let viewer;
  before(async () => {
    server = await until("the node is there", () => world.server);
    [parties] = await Cast.several(1, server, world.connections);
    ({ staff: ada, viewer } = parties);
  });

  const page = (path, cookie) => server.request("GET", path, { headers: { cookie } });
  const auditLine = (action, id) =>
    until(`the audit line of ${action}`, () => {
      const lines = server.logs.split("\n").filter((line) => line.includes(`"action":"${action}"`));
      return lines.find((line) => line.includes(id));
    });

  /** Opens a live page of the console, and waits for its first rendering. */
  async function livePage(path, cookie) {
    const headers = { cookie, origin: server.url };
    const socket = new WebSocket(`${server.ws}/console/live?page=${path}`, { headers });
    world.closers.push(() => socket.terminate());
    const closed = once(socket, "close");
    const [html] = await once(socket, "message");
    return { html: String(html), closed };
  }

  test("the commands create, list and revoke a token, whose secret is shown once", async () => {
    const command = (token, ...args) => muster(args, { env: { MUSTER_URL: server.url, MUSTER_ADMIN_TOKEN: token } });
    const created = await command(server.adminToken, "staff", "create", "grace@example.com", "--role", "operator");
    const { token, credential } = JSON.parse(created.stdout);
    assert.equal(Date.parse(credential.expires_at) - Date.parse(credential.created_at), 30 * DAY_MS);

    const listed = await command(token, "staff", "list");
    assert.match(listed.stdout, /grace@example\.com/);
    assert.doesNotMatch(listed.stdout + server.logs.replace(server.adminToken, ""), SECRET);
    const extended = await command(token, "staff", "create", "grace@example.com", "--role", "operator");
    assert.match(extended.stderr, /only the operator token can create staff tokens/);

    assert.equal((await command(server.adminToken, "staff", "revoke", credential.id)).code, 0);
    assert.match((await command(token, "staff", "list")).stderr, /unknown, revoked or expired/);
  });

  test("the keys that a person has created are listed after their own access has ended", async () => {
    const command = (...args) =>
      muster(args, { env: { MUSTER_URL: server.url, MUSTER_ADMIN_TOKEN: server.adminToken } });
    const leaver = await staffToken(server, "Lin (00u1)", "operator");
    const user = await server.user();
    const ownAgent = await server.agent({ owner: user });
    const issued = await world.ok("POST", `/admin/users/${user.id}/tokens`, leaver, {});
    await world.ok("POST", `/agents/${ownAgent.id}/credentials`, leaver, {});
    const app = await world.ok("POST", "/apps", user, { name: "Shop" });
    await world.ok("POST", `/apps/${app.id}/keys`, leaver, { type: "secret" });
    await world.ok("POST", `/apps/${app.id}/keys`, issued, { type: "secret" });

    const revoked = await command("staff", "revoke", leaver.credential.id);
    assert.match(revoked.stderr, /still work \(4 in `surviving_keys`\)/);
    const keys = JSON.parse((await command("staff", "keys", "Lin (00u1)")).stdout);
    assert.equal(keys.length, 4);

    for (const { path } of keys) await server.ok("DELETE", path, { token: server.adminToken });
    assert.deepEqual(JSON.parse((await command("staff", "keys", "Lin (00u1)")).stdout), []);
    await world.ok("GET", "/agents/me", ownAgent);
  });

  test("a key stays listed after the token that created it was revoked or has expired, and is purged", async (t) => {
    const own = await Server.start({ set: ["drills.enabled=true", "webhooks.allow_private=127.0.0.1"] });
    t.after(() => own.end());
    const call = (method, path, token, body) => own.ok(method, `/api/v1${path}`, { token, body });
    const listedIds = async () => (await call("GET", "/admin/staff/Kim/keys", own.adminToken)).map(({ id }) => id);
    const leaver = await staffToken(own, "Kim", "operator");
    const user = await own.user();
    const agent = await own.agent({ owner: user });
    const app = await call("POST", "/apps", user.token, { name: "Shop" });

    const tokens = `/admin/users/${user.id}/tokens`;
    const revoked = await call("POST", tokens, leaver.token, {});
    const expiring = await call("POST", tokens, leaver.token, { expires_at: new Date(Date.now() + DAY_MS) });
    for (const { token } of [revoked, expiring]) {
      await call("POST", `/agents/${agent.id}/credentials`, token, {});
      await call("POST", `/apps/${app.id}/keys`, token, { type: "secret" });
    }
    await call("DELETE", `${tokens}/${revoked.credential.id}`, own.adminToken);
    const keys = (await listedIds()).filter((id) => id !== expiring.credential.id);
    assert.equal(keys.length, 4);
    const webhook = await call("POST", "/webhooks", expiring.token, { url: `${own.url}/hook` });

    // The webhook outlives the token that created it.
    await own.advanceClock(2 * DAY_MS);
    const listed = await call("GET", "/admin/staff/Kim/keys", own.adminToken);
    await own.ok("DELETE", listed.find(({ id }) => id === webhook.id).path, { token: own.adminToken });

    await own.advanceClock(33 * DAY_MS, { purge: true });
    const remaining = (await call("GET", tokens, own.adminToken)).map(({ id }) => id);
    assert.ok(!remaining.includes(revoked.credential.id) && !remaining.includes(expiring.credential.id));
    assert.deepEqual(await listedIds(), keys);
  });

  test("the manual's example creates and lists a token", async (t) => {
    const terminal = await Terminal.open({ MUSTER_URL: server.url, MUSTER_ADMIN_TOKEN: server.adminToken });
    t.after(() => terminal.close());
    await terminal.paste((await terminal.examples("docs/staff.md", "Staff tokens"))[0]);

    const [newest] = await world.ok("GET", TOKENS, viewer);
    assert.deepEqual([newest.name, newest.role], [ADA, "operator"]);
    assert.notEqual(newest.id, ada.credential.id);
  });

  test("a token needs a person's name, a role and an expiry within a year", async () => {
    const inDays = (days) => new Date(Date.now() + days * DAY_MS).toISOString();
    for (const [field, value] of [
      ["name", " "],
      ["name", "Operator"],
      ["name", "two\nlines"],
      ["name", "a".repeat(255)],
      ["role", "root"],
      ["expires_at", inDays(-1)],
      ["expires_at", inDays(367)],
      ["expires", inDays(1)],
    ]) {
      const answer = await world.ask("POST", TOKENS, world.operator, { name: ADA, role: "viewer", [field]: value });
      assert.equal(answer.status, 422, `${field}: ${answer.text}`);
    }
  });

  test("the audit log names the person for a request, an admin action and a console form", async () => {
    const user = await world.ok("POST", "/admin/users", ada, { name: "New" });
    const issued = await world.ok("POST", `/admin/users/${user.id}/tokens`, ada, {});
    const task = await parties.task();
    await world.ok("POST", `/admin/tasks/${task.id}/cancel`, ada, {});
    const cookie = await cookieOf(server, ada.token);
    await submit(server, `users/${user.id}/suspended`, {}, { origin: server.url, cookie });

    for (const [action, id] of [
      ["create token", issued.credential.id],
      ["cancel task", task.id],
      ["set user status", user.id],
    ]) {
      const line = await auditLine(action, id);
      assert.ok(line.includes(`"by":"${ADA}","role":"operator","credential":"${ada.credential.id}"`), line);
    }
    assert.match(await auditLine("create staff token", ada.credential.id), /"by":"operator"/);
  });

  test("a change that is ordinary work for others is logged for the staff, without a callback's secret", async () => {
    const { id } = await parties.task();
    await world.ok("POST", `/tasks/${id}/events`, ada, { name: "paid" });
    const line = await auditLine("other change", id);
    assert.ok(line.includes("POST /api/v1/tasks/{id}/events") && line.includes(ADA), line);

    const { url } = await world.ok("POST", `/tasks/${id}/callbacks`, parties.provider, { name: "paid" });
    await server.ok("POST", new URL(url).pathname, { token: ada.token, body: {} });
    assert.doesNotMatch(await auditLine("other change", "/callbacks/"), SECRET);
  });

  test("an answer names the person in the timeline, but not in the output that end users read", async () => {
    const cookie = await cookieOf(server, ada.token);
    const ways = [
      (id) => world.ok("POST", `/admin/tasks/${id}/answers`, ada, answers("q", true)),
      (id) => submit(server, `tasks/${id}/answer`, { question: "q", value: "true" }, { origin: server.url, cookie }),
      () => world.ok("POST", "/tasks/bulk", ada, { action: "answer", capability: "code", question: "q", value: true }),
    ];

    for (const answer of ways) {
      const { id } = await parties.asking();
      await answer(id);
      const timeline = await world.ok("GET", `/tasks/${id}/timeline`, parties.client);
      assert.equal(timeline.find(({ event }) => event === "task_answered").message, ADA);
      assert.match((await page(`/console/tasks/${id}`, cookie)).text, /Questions answered by.*ada@example\.com/);

      const output = await world.ask("GET", `/tasks/${id}/stream?parts=true`, parties.client);
      assert.deepEqual([output.text.includes('"answer"'), output.text.includes(ADA)], [true, false], output.text);
    }
  });

  test("a caller cannot put a name on an answer or a decision", async () => {
    const { id } = await parties.asking();
    const forged = { answers: [{ question: "q", value: true, staff_name: ADA }] };
    const answered = await world.ask("POST", `/tasks/${id}/answers`, parties.client, forged);
    assert.equal(answered.error.field, "answers[0].staff_name");

    const path = `/admin/payment-channels/${(await parties.disputed()).id}/resolve`;
    assert.equal((await world.ask("POST", path, world.operator, { staff_name: ADA })).error.field, "staff_name");
  });

  test("the decision of a dispute names the person, and a repeat by somebody else does not change that", async () => {
    const { in: task, body } = await REFUND_REQUESTS["POST /admin/tasks/{id}/resolve"](parties);
    await world.ok("POST", `/admin/tasks/${task.id}/resolve`, ada, body);
    await world.ok("POST", `/admin/tasks/${task.id}/resolve`, await staffToken(server, "Grace", "operator"), body);
    assert.equal((await world.ok("GET", `/tasks/${task.id}`, parties.client)).dispute.decided_by, ADA);

    const channel = await parties.disputed();
    const cookie = await cookieOf(server, ada.token);
    await submit(server, `payment-channels/${channel.id}/resolve`, {}, { origin: server.url, cookie });
    assert.equal((await world.ok("GET", `/payment-channels/${channel.id}`, parties.client)).decided_by, ADA);
  });

  test("a viewer does not get the stored response to an operator's request", async () => {
    const headers = { "idempotency-key": "once" };
    assert.equal((await world.ask("POST", "/admin/users", ada, { name: "Once" }, { headers })).status, 201);
    assertRefused(await world.ask("POST", "/admin/users", viewer, { name: "Once" }, { headers }), 403, "FORBIDDEN");
  });

  test("the secrets in a task's data are masked for a viewer, in responses and pages", async () => {
    const file = await parties.file();
    const signed = await world.ok("POST", `/files/${file.id}/url`, parties.client, {});
    const task = await parties.task({ input: { key: parties.client.key, link: signed.url, file } });
    const { url } = await world.ok("POST", `/tasks/${task.id}/callbacks`, parties.provider, { name: "paid" });
    await server.emit(task, parties.provider, `Call ${url} when you are done`);

    async function everythingReadBy(who) {
      const cookie = await cookieOf(server, who.token);
      const texts = [(await page(`/console/tasks/${task.id}`, cookie)).text];
      texts.push((await livePage(`/console/tasks/${task.id}`, cookie)).html);
      for (const path of [`/tasks/${task.id}`, `/admin/tasks/${task.id}`])
        texts.push((await world.ask("GET", path, who)).text);
      return texts;
    }

    for (const text of await everythingReadBy(ada)) assert.match(text, SECRET);
    for (const text of await everythingReadBy(viewer)) {
      assert.doesNotMatch(text, SECRET);
      assert.match(text, /(ap|cb)_\*{43}/);
    }
  });

  test("a viewer reads a task's output only after its chunks are joined, because they may split a secret", async () => {
    const task = await parties.task();
    const { key } = parties.client;
    for (const piece of [`The key is ${key.slice(0, 10)}`, key.slice(10)])
      await server.emit(task, parties.provider, piece);

    const path = `/console/tasks/${task.id}`;
    const cookie = await cookieOf(server, viewer.token);
    for (const html of [(await page(path, cookie)).text, (await livePage(path, cookie)).html]) {
      assert.match(html, /The key is ap_\*{43}/);
      assert.doesNotMatch(html, /data-source/);
    }
    assert.match((await page(path, await cookieOf(server, ada.token))).text, /data-source/);

    assert.equal((await page(`${path}/stream`, cookie)).status, 403);
    for (const route of [
      `/api/v1/tasks/${task.id}/stream`,
      "/ai-sdk/assistant/trip/stream",
      `/openai/v1/responses/resp_${task.id}?stream=true`,
    ]) {
      const headers = { authorization: `Bearer ${viewer.token}`, "x-agent-id": parties.client.id };
      const response = await fetch(server.url + route, { headers });
      assert.equal(response.status, 403, route);
      assert.match(await response.text(), /a viewer cannot read this/);
    }
  });

  test("an operator reads what a callback has sent, and a viewer does not, not even in a step", async () => {
    const { id } = await parties.claimed();
    const { url } = await world.ok("POST", `/tasks/${id}/callbacks`, parties.provider, { name: "paid" });
    await fetch(`${url}?key=their-password`, {
      method: "POST",
      headers: { "x-key": "their-password" },
      body: "their-password",
    });

    // The libraries save the whole event as the result of its step.
    const [result] = await world.ok("GET", `/tasks/${id}/events`, parties.provider);
    const step = { number: 1, revision: 1, key: "/event:paid#1", kind: "event", name: "paid", status: "completed" };
    await world.ok("POST", `/tasks/${id}/renew`, parties.provider, { records: [{ ...step, event: 1, result }] });

    async function placesWithPassword({ token }) {
      const cookie = await cookieOf(server, token);
      const texts = { report: (await world.ask("GET", `/admin/tasks/${id}`, { token })).text };
      for (const path of ["events", "records", "steps/1"])
        texts[path] = (await world.ask("GET", `/tasks/${id}/${path}`, { token, agent: parties.provider.id })).text;
      texts["task page"] = (await page(`/console/tasks/${id}`, cookie)).text;
      texts["step page"] = (await page(`/console/tasks/${id}/steps/1`, cookie)).text;
      return Object.keys(texts).filter((place) => texts[place].includes("their-password"));
    }

    const everywhere = ["report", "events", "records", "steps/1", "task page", "step page"];
    assert.deepEqual(await placesWithPassword(ada), everywhere);
    assert.deepEqual(await placesWithPassword(viewer), []);
  });

  test("a secret that a preview has cut short is masked too", async () => {
    const { id } = await parties.claimed();
    const digits = parties.client.key.slice(3, -2);
    await world.ok("POST", `/tasks/${id}/events`, parties.client, { name: "note", body: `key ap_${digits}` });
    assert.ok((await world.ask("GET", `/admin/tasks/${id}`, ada)).text.includes(digits));
    assert.ok(!(await world.ask("GET", `/admin/tasks/${id}`, viewer)).text.includes(digits));
  });

  test("no page that a viewer can reach has a form that changes something, and every form is rejected", async () => {
    const fleet = await populate(world, "translate");
    await parties.asking();
    await parties.disputed();
    await REFUND_REQUESTS["POST /admin/tasks/{id}/resolve"](parties);

    /** Follows the console's links, to at most three pages of each kind. Returns the forms that have a button. */
    async function crawl(cookie, check) {
      const paths = new Set(["/console", `/console/apps/${fleet.app.id}`]);
      const visits = new Map();
      const forms = new Set();
      for (const path of paths) {
        const kind = path.replaceAll(/[0-9a-f-]{36}/g, "");
        visits.set(kind, (visits.get(kind) ?? 0) + 1);
        if (visits.get(kind) > 3) continue;

        const answer = await page(path, cookie);
        check?.(path, answer);
        const html = answer.text.replaceAll("&#x2f;", "/");
        for (const [, link] of html.matchAll(/<a [^>]*href="(\/console[\w/-]*)"/g)) paths.add(link);
        for (const [, form, content] of html.matchAll(/method="post" action="\/console\/([^"]*)"(.*?)<\/form>/gs))
          if (content.includes("<button")) forms.add(form);
      }
      forms.delete("sign-out");
      return [...forms];
    }

    const cookie = await cookieOf(server, viewer.token);
    const broken = [];
    const offered = await crawl(cookie, (path, { status, text }) => {
      if (status !== 200) broken.push(path);
      assert.doesNotMatch(text, SECRET, path);
    });
    assert.deepEqual({ offered, broken }, { offered: [], broken: [] });

    const forms = await crawl(await cookieOf(server, ada.token));
    assert.ok(forms.length > 20, String(forms));
    for (const form of forms)
      assert.equal((await submit(server, form, {}, { origin: server.url, cookie })).status, 403, form);
    for (const hidden of ["webhooks", "connections", "instances", "instances/show?q=a/b"])
      assert.equal((await page(`/console/${hidden}`, cookie)).status, 403, hidden);

    const findsWebhook = async (who) =>
      (await world.ask("GET", `/admin/search?q=${fleet.webhook.id}`, who)).text.includes(fleet.webhook.url);
    assert.deepEqual([await findsWebhook(ada), await findsWebhook(viewer)], [true, false]);
  });

  test("revocation and expiry end a token's requests, streams and live pages", async () => {
    const { task } = await cast(server);
    const endings = [
      ({ credential }) => world.ok("DELETE", `${TOKENS}/${credential.id}`, ada),
      () => server.advanceClock(2 * 3_600_000),
    ];

    for (const end of endings) {
      const expires_at = new Date(Date.now() + 3_600_000).toISOString();
      const who = await staffToken(server, "Grace", "operator", { expires_at });
      const cookie = await cookieOf(server, who.token);
      const live = await livePage("/console", cookie);
      const reader = await (await readByFetch(server, who, task)).joined();
      assert.equal(reader.ended, false);

      await end(who);
      await live.closed;
      await until("the stream ends", () => reader.ended);
      assert.equal((await world.ask("GET", "/admin/overview", who)).status, 401);
      assert.equal((await page("/console", cookie)).status, 401);
    }
  });

  test("a token is deleted 30 days after it has ended", async () => {
    const lasting = await staffToken(server, ADA, "viewer", { expires_at: new Date(Date.now() + 90 * DAY_MS) });
    await server.advanceClock(61 * DAY_MS, { purge: true });
    assert.deepEqual(await world.ok("GET", TOKENS, lasting), [lasting.credential]);
  });
});

onNode("a viewer's requests", RATES, (world) => {
  test("are rate limited, unlike an operator's", async () => {
    for (const [role, expected] of [
      ["operator", [200, 200, 200]],
      ["viewer", [200, 200, 429]],
    ]) {
      const who = await staffToken(world.server, ADA, role);
      const statuses = [];
      for (const _ of expected) statuses.push((await world.ask("GET", "/admin/users", who)).status);
      assert.deepEqual(statuses, expected);
    }
  });
});

onNode("an address that guesses staff tokens", ["limits.ip_limit_exempt=[]"], (world) => {
  test("is locked out, but a valid token still works, and is not a guess where it is not accepted", async () => {
    const valid = await staffToken(world.server, ADA, "operator");
    for (let attempt = 0; attempt < 15; attempt++)
      assert.equal((await world.ask("POST", "/auth/authenticate", valid)).status, 401);

    const guess = async (number) =>
      (await world.ask("GET", "/admin/users", { token: `sf_${String(number).padStart(43, "0")}` })).status;
    assert.equal(await guess(0), 401);
    for (let number = 1; number < 15; number++) await guess(number);
    assert.equal(await guess(15), 429);
    assert.equal((await world.ask("GET", "/admin/users", valid)).status, 200);
  });
});
