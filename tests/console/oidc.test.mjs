// What the console accepts from an identity provider. "oidc-browser.test.mjs" uses a real provider.

import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { once } from "node:events";
import { writeFile } from "node:fs/promises";
import path from "node:path";
import { after, afterEach, test } from "node:test";
import WebSocket from "ws";
import { cookieOf, submit } from "../harness/admin.mjs";
import { codeBlocks } from "../harness/manual.mjs";
import { binary, cast, Server, until } from "../harness/server.mjs";
import { HOUR_MS } from "../harness/time.mjs";
import { CLIENT_ID, CLIENT_SECRET, MockIssuer, newKeyPair } from "./lib/mock-issuer.mjs";

const RECHECK_MS = 300_000;
const DISCOVERY_TTL_MS = 10_000;
const OPERATOR = { sub: "1", email: "operator@example.com", email_verified: true, groups: ["platform"] };

const issuer = await MockIssuer.start();
const env = {
  MUSTER_OIDC_ISSUER: issuer.url,
  MUSTER_OIDC_CLIENT_ID: CLIENT_ID,
  MUSTER_OIDC_CLIENT_SECRET: CLIENT_SECRET,
  MUSTER_OIDC_OPERATORS: "group:platform,email:oncall@example.com",
  MUSTER_OIDC_VIEWERS: "group:support",
};
// The node must start without its provider.
issuer.isDown = true;
const server = await Server.start({ env, set: ["drills.enabled=true", "log.level=debug"] });
after(async () => {
  await server.end();
  issuer.close();
});

async function changeIssuer({ isDown = false, metadata = {} } = {}) {
  Object.assign(issuer, { isDown, metadata });
  await server.advanceClock(DISCOVERY_TTL_MS);
}
afterEach(() => changeIssuer());

/** A browser's cookies, and its steps of signing in. */
class Visitor {
  cookies = new Map();

  get cookie() {
    return [...this.cookies].map((pair) => pair.join("=")).join("; ");
  }

  async get(target) {
    const response = await fetch(`${server.url}/console${target}`, {
      headers: { cookie: this.cookie },
      redirect: "manual",
    });
    for (const line of response.headers.getSetCookie()) {
      const [name, value] = line.split(";")[0].split("=");
      if (value) this.cookies.set(name, value);
      else this.cookies.delete(name);
    }
    return { status: response.status, location: response.headers.get("location"), text: await response.text() };
  }

  post(form, fields) {
    return submit(server, form, fields, { origin: server.url, cookie: this.cookie });
  }

  /** Returns the query of the authorization request. */
  async start(query = {}) {
    const response = await this.get(`/oidc/start?${new URLSearchParams(query)}`);
    assert.equal(response.status, 303, response.text);
    return new URL(response.location).searchParams;
  }

  callback(query) {
    return this.get(`/oidc/callback?${new URLSearchParams(query)}`);
  }

  finish(request, grant = { claims: OPERATOR }) {
    return this.callback({ state: request.get("state"), code: issuer.authorize(request, grant) });
  }

  async signIn(grant, query) {
    return this.finish(await this.start(query), grant);
  }

  renew(grant) {
    return this.signIn(grant, { renew: "true" });
  }

  async hasAccess() {
    return (await this.get("/tasks")).status === 200;
  }
}

async function signedIn(grant) {
  const visitor = new Visitor();
  const response = await visitor.signIn(grant);
  assert.equal(response.status, 303, response.text);
  return visitor;
}

async function assertRejected(visitor, response, reason, status = 401) {
  assert.equal(response.status, status, response.text);
  assert.match(response.text.match(/role="alert">(.*)</)[1], reason);
  assert.equal(await visitor.hasAccess(), false);
}

test("the operator token works while the provider is down, and the page says why a person cannot sign in", async () => {
  const visitor = new Visitor();
  const response = await visitor.get("/oidc/start");
  await assertRejected(visitor, response, /request to the identity provider .* failed/);
  assert.match(response.text, /name="token"/);

  const cookie = await cookieOf(server, server.adminToken);
  assert.equal((await server.request("GET", "/console/nodes", { headers: { cookie } })).status, 200);
});

test("an operator's change is recorded under their address, and a viewer changes nothing", async () => {
  const operator = await signedIn();
  assert.equal((await operator.post("users", { name: "By the operator" })).status, 303);
  await until("the change is logged", () => /"action":"create user".*"by":"operator@example.com"/.test(server.logs));
  assert.match(server.logs, /"action":"sign in".*"by":"operator@example.com"/);

  const viewer = await signedIn({ claims: { sub: "2", preferred_username: "helpdesk", groups: ["support"] } });
  assert.match((await viewer.get("/tasks")).text, /helpdesk \(2\)/);
  assert.equal((await viewer.post("users", { name: "By the viewer" })).status, 403);
});

test("a token with a wrong claim or signature is rejected", async () => {
  for (const [grant, reason] of [
    [{ claims: { nonce: "other" } }, /`nonce`/],
    [{ claims: { aud: "other" } }, /`aud`/],
    [{ claims: { aud: [CLIENT_ID, "other"], azp: "other" } }, /`azp`/],
    [{ claims: { iss: "https://other.example" } }, /`iss`/],
    [{ claims: { exp: Math.floor(Date.now() / 1_000) - 1 } }, /`exp`/],
    [{ key: newKeyPair().privateKey }, /signature is wrong/],
    [{ key: CLIENT_SECRET, algorithm: "HS256" }, /must be signed with/],
    [{ key: null, algorithm: "none" }, /must be signed with/],
  ]) {
    const visitor = new Visitor();
    const response = await visitor.signIn({ ...grant, claims: { ...OPERATOR, ...grant.claims } });
    await assertRejected(visitor, response, reason);
  }
});

test("a response counts only once, in time, and for the attempt and the browser that asked for it", async () => {
  const visitor = new Visitor();
  const request = await visitor.start();
  const code = issuer.authorize(request, { claims: OPERATOR });
  const state = request.get("state");
  await assertRejected(visitor, await visitor.callback({ code, state: "0".repeat(32) }), /`state`/);
  await assertRejected(visitor, await visitor.callback({ code }), /`state`/);

  const other = new Visitor();
  const otherState = (await other.start()).get("state");
  await assertRejected(other, await other.callback({ code, state }), /`state`/);
  await assertRejected(other, await other.callback({ code, state: otherState }), /invalid_grant/);

  const copy = Object.assign(new Visitor(), { cookies: new Map(visitor.cookies) });
  assert.equal((await visitor.callback({ code, state })).status, 303);
  assert.deepEqual([...visitor.cookies.keys()], ["muster_console"]);
  await assertRejected(copy, await copy.callback({ code, state }), /invalid_grant/);

  const lateRequest = await other.start();
  await server.advanceClock(600_000);
  await assertRejected(other, await other.finish(lateRequest), /took too long/);
});

test("another issuer in the response or in discovery is rejected, and the provider's error stays text", async () => {
  const visitor = new Visitor();
  const respond = async (query) => visitor.callback({ state: (await visitor.start()).get("state"), ...query });
  await assertRejected(visitor, await respond({ code: "a", iss: "https://other.example" }), /`iss`/);
  await assertRejected(visitor, await respond({ error: "denied", error_description: "<b>" }), /denied: &lt;b&gt;/);

  await changeIssuer({ metadata: { issuer: "https://other.example" } });
  await assertRejected(visitor, await visitor.get("/oidc/start"), /names the issuer/);
  await until("the failure is logged", () => /cannot use the identity provider.*names the issuer/.test(server.logs));
});

test("an address counts only if it is verified, and UserInfo only if it is about the same person", async () => {
  const visitor = new Visitor();
  const claims = { sub: "3", email: "oncall@example.com" };
  await assertRejected(visitor, await visitor.signIn({ claims }), /has no role.*no verified address/, 403);

  const userInfo = { ...claims, email_verified: true };
  await assertRejected(
    visitor,
    await visitor.signIn({ claims, userInfo: { ...userInfo, sub: "4" } }),
    /another person/,
  );
  assert.equal(await (await signedIn({ claims, userInfo })).hasAccess(), true);
});

test("a person whom the ID token names and admits as operator needs no UserInfo, and keeps that name", async () => {
  const claims = { sub: "6", preferred_username: "engineer", groups: ["platform"] };
  const userInfo = { sub: "6", email: "oncall@example.com", email_verified: true };
  for (const groups of [["platform"], ["support"]]) {
    const visitor = await signedIn({ claims: { ...claims, groups }, userInfo });
    assert.match((await visitor.get("/tasks")).text, /engineer \(6\)<\/bdi>, operator/);
  }

  await changeIssuer({ metadata: { userinfo_endpoint: `${issuer.url}/missing` } });
  assert.match((await (await signedIn({ claims })).get("/tasks")).text, /engineer \(6\)<\/bdi>, operator/);

  // UserInfo could still change the role of a viewer, or the name of an unnamed operator.
  for (const undecided of [{ groups: ["support"] }, { preferred_username: undefined }]) {
    const visitor = new Visitor();
    await assertRejected(visitor, await visitor.signIn({ claims: { ...claims, ...undecided } }), /status 404/);
  }
});

test("the secret goes in the form if the provider wants it there", async () => {
  await changeIssuer({ metadata: { token_endpoint_auth_methods_supported: ["client_secret_post"] } });
  assert.equal(await (await signedIn()).hasAccess(), true);
});

test("two tabs sign in at once, and each returns to its own page of the console", async () => {
  const visitor = new Visitor();
  const first = await visitor.start({ back: "/console/tasks?status=failed&q=a" });
  const second = await visitor.start({ back: "//other.example/console/" });
  assert.equal((await visitor.finish(first)).location, "/console/tasks?status=failed&q=a");
  assert.equal((await visitor.finish(second)).location, "/console");
});

test("an expired confirmation ends pages, forms, sockets and streams until it is renewed", async () => {
  const { client, provider } = await cast(server);
  const task = await server.task(client, provider);
  const visitor = await signedIn();
  const headers = { cookie: visitor.cookie, origin: server.url, accept: "text/event-stream" };
  const openSocket = () => new WebSocket(`${server.ws}/console/live?page=/console/tasks`, { headers });
  const openStream = () => fetch(`${server.url}/console/tasks/${task.id}/stream`, { headers });
  const socket = openSocket();
  await once(socket, "message");
  const stream = await openStream();
  assert.equal(stream.status, 200);

  await Promise.all([once(socket, "close"), stream.text(), server.advanceClock(RECHECK_MS)]);
  assert.match((await once(openSocket(), "error"))[0].message, /403/);
  assert.equal((await openStream()).status, 401);
  assert.equal(await visitor.hasAccess(), false);
  const form = await visitor.post("users", { name: "Too late" });
  assert.equal(form.status, 401);
  assert.match(await form.text(), /Nothing was changed/);

  const request = await visitor.start({ renew: "true" });
  assert.equal(request.get("prompt"), "none");
  await visitor.finish(request, { claims: { ...OPERATOR, groups: ["support"] } });
  assert.doesNotMatch((await visitor.get("/users")).text, /Too late|Create user/);
  assert.equal(await visitor.hasAccess(), true);
});

test("a code that is redeemed late does not extend access", async () => {
  const visitor = new Visitor();
  const request = await visitor.start();
  await server.advanceClock(RECHECK_MS);
  assert.equal((await visitor.finish(request)).status, 303);
  assert.equal(await visitor.hasAccess(), false);

  const renewal = await visitor.start({ renew: "true" });
  await server.advanceClock(RECHECK_MS);
  await assertRejected(visitor, await visitor.finish(renewal), /took too long to confirm/);
});

test("a session is not renewed as another person, after signing out, or beyond 12 hours", async () => {
  let visitor = await signedIn();
  await assertRejected(visitor, await visitor.renew({ claims: { ...OPERATOR, sub: "5" } }), /Another person/);

  visitor = await signedIn();
  const request = await visitor.start({ renew: "true" });
  visitor.cookies.delete("muster_console");
  await assertRejected(visitor, await visitor.finish(request), /session has ended/);

  visitor = await signedIn();
  const copy = new Visitor();
  copy.cookies = new Map(visitor.cookies);
  await visitor.renew();
  await visitor.post("sign-out", {});
  assert.equal(await copy.hasAccess(), false);
  await assertRejected(copy, await copy.renew(), /session has ended/);

  visitor = await signedIn();
  await server.advanceClock(11 * HOUR_MS);
  await visitor.renew();
  assert.equal(await visitor.hasAccess(), true);
  await server.advanceClock(HOUR_MS);
  assert.equal((await visitor.get("/oidc/start?renew=true")).location, "/console");
  assert.match((await visitor.get("")).text, /<h1>Sign in/);
});

test("access ends if the provider is down at a renewal, and the token form stays within reach", async () => {
  const visitor = await signedIn();
  await server.advanceClock(RECHECK_MS);
  const request = await visitor.start({ renew: "true" });
  issuer.isDown = true;
  await assertRejected(visitor, await visitor.finish(request), /request to the identity provider .* failed/);
  assert.match((await visitor.get("/sign-in")).text, /name="token"/);

  await changeIssuer();
  await visitor.renew();
  assert.equal(await visitor.hasAccess(), true);
});

/** The node keeps its store, and forgets that its clock was moved. */
async function restart(changedEnv = {}) {
  await server.kill();
  server.launch.env = { ...server.launch.env, ...env, ...changedEnv };
  await server.startAgain();
}

test("a session that was confirmed in the future grants nothing", async () => {
  await restart();
  await server.advanceClock(30_000);
  const slightlyAhead = await signedIn();
  await server.advanceClock(HOUR_MS);
  const farAhead = await signedIn();

  await restart();
  assert.equal(await slightlyAhead.hasAccess(), true);
  assert.equal(await farAhead.hasAccess(), false);
});

test("the store alone does not make a session valid: it also takes the client's secret", async () => {
  await restart();
  const visitor = await signedIn();
  const request = await visitor.start();
  const cookie = await cookieOf(server, server.adminToken);

  await restart({ MUSTER_OIDC_CLIENT_SECRET: "another secret" });
  assert.equal(await visitor.hasAccess(), false);
  await assertRejected(visitor, await visitor.finish(request), /`state`/);
  assert.equal((await server.request("GET", "/console/nodes", { headers: { cookie } })).status, 200);

  await assert.rejects(restart({ MUSTER_OIDC_CLIENT_SECRET: undefined }), /oidc.client_secret: must be set/);
  await restart();
});

test("the manual's settings are valid, and the client's secret is neither printed with them nor logged", async () => {
  const [{ code }] = await codeBlocks("docs/staff.md", "Sign in with OpenID Connect");
  const file = path.join(server.dataDir, "muster.toml");
  await writeFile(file, code);
  const settings = execFileSync(binary(), ["config"], {
    env: { MUSTER_CONFIG: file, MUSTER_OIDC_CLIENT_SECRET: CLIENT_SECRET },
    encoding: "utf8",
  });

  assert.match(settings, /"group:platform"/);
  assert.match(settings, /client_secret = "\*\*\*"/);
  assert.match(server.logs, /invalid_grant/);
  for (const output of [settings, server.logs]) assert.doesNotMatch(output, /with(:|%3A)signs/);
});
