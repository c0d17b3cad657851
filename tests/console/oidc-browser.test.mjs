// Staff sign in with a browser at a real OpenID provider (npm oidc-provider), on three nodes behind the balancer.

import assert from "node:assert/strict";
import { generateKeyPairSync } from "node:crypto";
import { once } from "node:events";
import { readFileSync } from "node:fs";
import http from "node:http";
import { after, before, beforeEach, describe, test } from "node:test";
import Provider from "oidc-provider";
import { launchBrowser } from "../harness/browser.mjs";
import { onCluster } from "../harness/cluster.mjs";
import { cast, until } from "../harness/server.mjs";

const RECHECK_MS = 300_000;
const CLIENT = { client_id: "muster", client_secret: "a client's secret" };

const provider = { isDown: false, groups: {}, handle: undefined };
const providerServer = http.createServer((request, response) =>
  provider.isDown ? request.socket.destroy() : provider.handle(request, response),
);
await once(providerServer.listen(0, "127.0.0.1"), "listening");
// The console is at 127.0.0.1, so the browser treats the provider as another site.
const issuer = `http://localhost:${providerServer.address().port}`;

const browser = await launchBrowser();
after(async () => {
  await browser.close();
  providerServer.close().closeAllConnections();
});

function createProvider(consoleUrl) {
  const key = generateKeyPairSync("rsa", { modulusLength: 2_048 }).privateKey.export({ format: "jwk" });
  const claimsOf = (sub) => ({ sub, email: `${sub}@example.com`, email_verified: true, groups: provider.groups[sub] });
  return new Provider(issuer, {
    clients: [{ ...CLIENT, redirect_uris: [`${consoleUrl}/console/oidc/callback`] }],
    jwks: { keys: [key] },
    cookies: { keys: ["a key for cookies"] },
    pkce: { required: () => true },
    claims: { email: ["email", "email_verified"], groups: ["groups"] },
    findAccount: (_, accountId) => ({ accountId, claims: () => claimsOf(accountId) }),
    // The tests move the nodes' clocks, but not the provider's.
    ttl: { IdToken: 86_400 },
  });
}

const isLive = (page) => page.getByRole("status").getByText("Live").waitFor();
const showsProblem = (page, text) => page.getByRole("alert").getByText(text).waitFor();
const providerLink = (page) => page.getByRole("link", { name: "Sign in with your identity provider" });

async function logInAtProvider(page, login) {
  await page.getByPlaceholder("Enter any login").fill(login);
  await page.getByPlaceholder("and password").fill("any");
  await page.getByRole("button", { name: "Sign-in" }).click();
  await page.getByRole("button", { name: "Continue" }).click();
}

describe("signing in at an identity provider", () => {
  const world = onCluster({
    set: ["drills.enabled=true"],
    environment: {
      MUSTER_OIDC_ISSUER: issuer,
      MUSTER_OIDC_CLIENT_ID: CLIENT.client_id,
      MUSTER_OIDC_CLIENT_SECRET: CLIENT.client_secret,
      MUSTER_OIDC_SCOPES: "openid,email,groups",
      MUSTER_OIDC_OPERATORS: "group:platform",
      MUSTER_OIDC_VIEWERS: "group:support",
    },
  });
  before(() => {
    provider.handle = createProvider(world.front.url).callback();
  });
  beforeEach(() => {
    provider.groups = { engineer: ["platform"], helpdesk: ["support"], visitor: ["sales"] };
  });

  const advanceClocks = (ms) => Promise.all(world.nodes.map((node) => node.advanceClock(ms)));

  /** Opens a page of the console, and follows its link to the provider. */
  async function startSigningIn(path) {
    const context = await browser.newContext({ baseURL: `${world.front.url}/console/` });
    world.open.push(() => context.close());
    const page = await context.newPage();
    await page.goto(path);
    await providerLink(page).click();
    return page;
  }

  async function signIn(login, path) {
    const page = await startSigningIn(path);
    await logInAtProvider(page, login);
    await isLive(page);
    return page;
  }

  test("an operator reaches the page they asked for, is known to every node, and is named in the log", async () => {
    const page = await signIn("engineer", "users");
    await page.getByLabel("New user's name").fill("Customer");
    await page.getByRole("button", { name: "Create user" }).click();
    const logs = () => world.nodes.map((node) => readFileSync(node.log, "utf8")).join("");
    await until("the change is logged", () => /action="create user".* by="engineer@example.com"/.test(logs()));

    for (const node of world.nodes) {
      await page.goto(`${node.url}/console/nodes`);
      await isLive(page);
    }
  });

  test("a viewer is offered no change, and anybody else is rejected", async () => {
    const viewer = await signIn("helpdesk", "users");
    assert.equal(await viewer.getByRole("button", { name: "Create user" }).count(), 0);

    const stranger = await startSigningIn("tasks");
    await logInAtProvider(stranger, "visitor");
    await showsProblem(stranger, "visitor@example.com has no role in this console");
    assert.equal((await stranger.goto("tasks")).status(), 401);
  });

  test("an open page renews its session and keeps typed text, until the person leaves the group", async () => {
    const page = await signIn("engineer", "users");
    await page.getByLabel("New user's name").fill("Half a na");
    const isCallback = (request) => request.url().includes("/oidc/callback");
    await Promise.all([page.waitForRequest(isCallback), advanceClocks(RECHECK_MS)]);
    await isLive(page);
    assert.equal(await page.getByLabel("New user's name").inputValue(), "Half a na");

    provider.groups.engineer = [];
    await advanceClocks(RECHECK_MS);
    await showsProblem(page, "engineer@example.com has no role in this console");
    assert.equal((await page.goto("tasks")).status(), 401);
  });

  /** Clicks a form's button after the confirmation has expired, and goes back to the form. */
  async function submitTooLate(page, button) {
    await advanceClocks(RECHECK_MS);
    await page.getByRole("button", { name: button }).click();
    await showsProblem(page, "Nothing was changed");
    await page.waitForLoadState();
    await page.getByRole("link", { name: "Go back" }).click();
    await page.getByRole("button", { name: "Sign out" }).waitFor();
    await page.waitForLoadState();
  }

  test("a form that is sent too late keeps its text, and one that is accepted does not", async () => {
    const page = await signIn("engineer", "users");
    await page.getByRole("button", { name: "Pause" }).click();
    await page.getByLabel("New user's name").fill("Latecomer");
    await submitTooLate(page, "Create user");
    assert.equal(await page.getByLabel("New user's name").inputValue(), "Latecomer");

    await page.getByRole("button", { name: "Create user" }).click();
    await page.locator("#live").getByText("Latecomer").waitFor();
    await isLive(page);
    assert.equal(await page.getByLabel("New user's name").inputValue(), "");

    await page.goto("playground?capability=poems");
    await page.getByLabel("Message").fill("Two\nlines");
    await submitTooLate(page, "Send");
    assert.equal(await page.getByLabel("Capability").inputValue(), "poems");
    assert.equal(await page.getByLabel("Message").inputValue(), "Two\nlines");

    await cast(world.nodes[0]);
    await page.goto("bulk?action=cancel&status=pending");
    await submitTooLate(page, /^Cancel \d/);
    assert.equal(await page.getByLabel("Action").inputValue(), "cancel");
    assert.equal(await page.getByLabel("State").inputValue(), "pending");
  });

  test("a secret field is never stored as a draft", async () => {
    const page = await signIn("engineer", "tasks");
    await page.goto("sign-in");
    await page.getByLabel("Token").fill("op_not_to_be_stored");
    // An empty response leaves the page in place, with the drafts that it has saved.
    await page.route("**/console/sign-in", (route) => route.fulfill({ status: 204 }));
    await page.getByLabel("Token").evaluate((field) => field.form.requestSubmit());
    const drafts = await page.evaluate('sessionStorage.getItem("muster drafts")');
    assert.deepEqual(JSON.parse(drafts).values, []);
  });

  test("after an outage during a renewal, the page's link renews the session", async (t) => {
    const page = await signIn("engineer", "tasks");
    const { handle } = provider;
    t.after(() => (provider.handle = handle));
    provider.handle = (request, response) =>
      request.url === "/token" ? response.writeHead(503).end() : handle(request, response);
    await advanceClocks(RECHECK_MS);
    await showsProblem(page, "503");

    provider.handle = handle;
    await page.getByRole("link", { name: "try again" }).click();
    await isLive(page);
    assert.match(page.url(), /console\/tasks$/);
  });

  test("a search renews an expired session, but not after the provider's own session has ended", async () => {
    const page = await signIn("engineer", "tasks");
    await page.getByRole("button", { name: "Pause" }).click();
    await advanceClocks(RECHECK_MS);
    await page.getByLabel("Any id or name").fill("needle");
    const isCallback = (request) => request.url().includes("/oidc/callback");
    await Promise.all([page.waitForRequest(isCallback), page.keyboard.press("Enter")]);
    await page.getByRole("button", { name: "Sign out" }).waitFor();
    assert.match(page.url(), /search\?q=needle$/);

    await page.goto("tasks");
    await isLive(page);
    await page.context().clearCookies({ domain: "localhost" });
    await advanceClocks(RECHECK_MS);
    await showsProblem(page, "login_required");
  });

  test("signing out lasts until the person asks to sign in", async () => {
    const page = await signIn("engineer", "tasks");
    await page.getByRole("button", { name: "Sign out" }).click();
    await providerLink(page).waitFor();
    assert.equal((await page.goto("oidc/start?renew=true&back=/console/tasks")).status(), 401);

    await providerLink(page).click();
    await isLive(page);
  });

  test("access ends while the provider is down, and the operator token signs in on the same page", async (t) => {
    const page = await signIn("engineer", "tasks");
    provider.isDown = true;
    t.after(() => {
      provider.isDown = false;
      return advanceClocks(RECHECK_MS);
    });
    await advanceClocks(RECHECK_MS);
    await showsProblem(page, "The request to the identity provider");

    await page.getByLabel("Token").fill(world.front.adminToken);
    await page.keyboard.press("Enter");
    await isLive(page);
  });

  // This test is last, because a node that restarts forgets that its clock was moved.
  test("another node finishes a sign-in whose first node has died", async () => {
    const countStarts = async (node) => {
      const { text } = await node.request("GET", "/metrics", { token: node.adminToken });
      return text.match(/^muster_http_requests_total.*oidc\/start.*$/gm)?.join();
    };
    const countsBefore = await Promise.all(world.nodes.map(countStarts));
    const page = await startSigningIn("tasks");
    await page.getByPlaceholder("Enter any login").waitFor();
    const countsAfter = await Promise.all(world.nodes.map(countStarts));

    await world.nodes.find((_, index) => countsAfter[index] !== countsBefore[index]).kill();
    await logInAtProvider(page, "engineer");
    await isLive(page);
  });
});
