// The commands for users, tokens, agents and the cluster, and `muster ready`.

import assert from "node:assert/strict";
import { randomUUID, X509Certificate } from "node:crypto";
import { readdir, readFile, stat } from "node:fs/promises";
import path from "node:path";
import { after, before, test } from "node:test";
import { handshakeStatus, query } from "../harness/bare.mjs";
import { trackServers, trackSockets } from "../harness/cleanup.mjs";
import { muster, scratch } from "../harness/cli.mjs";
import { promised } from "../harness/exact-times.mjs";
import { AGENT, HIRER } from "../harness/mounts.mjs";
import { freePort } from "../harness/server.mjs";
import { HOUR_MS } from "../harness/time.mjs";

const { start } = trackServers();
const { open } = trackSockets();

const files = await scratch();
after(() => files.remove());

let server;
before(async () => (server = await start()));
const as = (token) => ({ MUSTER_URL: server.url, ...(token ? { MUSTER_ADMIN_TOKEN: token } : {}) });
const run = async (args, token = server.adminToken) => {
  const ended = await muster(args, { env: as(token) });
  return { ...ended, data: ended.code === 0 ? JSON.parse(ended.stdout) : null };
};
const works = async (args, token) => {
  const { code, data, stderr } = await run(args, token);
  assert.equal(code, 0, `${args.join(" ")}: ${stderr}`);
  return data;
};

test("muster user creates and lists users", async () => {
  const user = await works(["user", "create", "Grace Hopper"]);
  assert.equal(user.name, "Grace Hopper");
  const listed = await works(["user", "list"]);
  assert.ok(listed.some((one) => one.id === user.id));
  assert.equal(
    (await server.ok("GET", "/api/v1/admin/users", { token: server.adminToken }))[0].id,
    user.id,
    "REST shows the same",
  );
});

test("muster token creates, lists and revokes tokens", async () => {
  const user = await works(["user", "create", "Token owner"]);
  const plain = await works(["token", "create", user.id]);
  assert.match(plain.token, /^ap_[0-9A-Za-z]{43}$/);
  const expires = new Date(Date.now() + HOUR_MS).toISOString();
  const narrow = await works([
    "token",
    "create",
    user.id,
    "--label",
    "ci",
    "--scope",
    "read",
    "--scope",
    "connect",
    "--expires-at",
    expires,
  ]);
  assert.deepEqual(narrow.credential.scopes, ["connect", "read"]);
  assert.equal(narrow.credential.expires_at, expires);
  assert.equal((await server.request("GET", "/api/v1/agents", { token: narrow.token })).status, 200);
  assert.match((await run(["token", "create", user.id, "--scope", ""])).stderr, /--scope is empty/);
  const { data: listed, stdout } = await run(["token", "list", user.id]);
  assert.deepEqual(
    listed.map((one) => one.label),
    ["ci", null],
  );
  assert.ok(!stdout.includes(plain.token) && !stdout.includes(narrow.token));
  const socket = await open(server, HIRER, { api_key: narrow.token });
  await works(["token", "revoke", user.id, narrow.credential.id]);
  assert.equal((await socket.ended(promised(2_000))).code, 1001);
  assert.equal((await server.request("GET", "/api/v1/agents", { token: narrow.token })).status, 401);
  assert.equal((await server.request("GET", "/api/v1/agents", { token: plain.token })).status, 200);
});

test("muster agent registers and lists agents, and sets their status", async () => {
  const user = await works(["user", "create", "Agent owner"]);
  const { token } = await works(["token", "create", user.id]);
  const describeAgent = (name) => [
    "agent",
    "register",
    "--name",
    name,
    "--did",
    `did:test:${randomUUID()}`,
    "--capability",
    "code",
    "--capability",
    "write docs",
  ];
  const free = await works(describeAgent("Free"), null);
  assert.match(free.api_key, /^ap_/);
  assert.equal(free.agent.owner_user_id, null);
  assert.deepEqual(free.agent.capabilities, ["code", "write docs"]);
  assert.deepEqual([free.agent.pricing_model, free.agent.base_price], ["fixed", "0"]);
  const owned = await works(
    [
      ...describeAgent("Owned"),
      "--owned",
      "--pricing-model",
      "hybrid",
      "--base-price",
      "2.5",
      "--public-key",
      "8a88e3dd7409f195fd52db2d3cba5d72ca6709bf1d94121bf3748801b40f6f5c",
    ],
    token,
  );
  assert.equal(owned.agent.owner_user_id, user.id);
  assert.deepEqual([owned.agent.pricing_model, owned.agent.base_price], ["hybrid", "2.5"]);
  assert.equal(
    owned.agent.public_key,
    Buffer.from("8a88e3dd7409f195fd52db2d3cba5d72ca6709bf1d94121bf3748801b40f6f5c", "hex").toString("base64"),
  );
  assert.deepEqual(
    (await works(["agent", "list"], token)).map((one) => one.id),
    [owned.agent.id],
  );
  assert.equal((await works(["agent", "status", free.agent.id, "suspended"])).status, "suspended");
  assert.equal(await handshakeStatus(server, AGENT + query({ api_key: free.api_key })), 403);
  assert.equal((await works(["agent", "status", free.agent.id, "active"])).status, "active");
});

test("commands fail, say why, and show no secret", async () => {
  const user = await server.user();
  const secret = "op_not_the_operator";
  for (const [args, token, why] of [
    [["user", "list"], secret, "401"],
    [["user", "list"], null, "401"],
    [["user", "create", ""], server.adminToken, "422"],
    [["token", "create", "nobody"], server.adminToken, "404"],
    [["token", "create", user.id, "--scope", "root"], server.adminToken, "422"],
    [["token", "create", user.id, "--expires-at", "soon"], server.adminToken, "422"],
    [["token", "revoke", user.id, randomUUID()], server.adminToken, "404"],
    // Unescaped, this would be the path that deletes the user.
    [["token", "revoke", `${user.id}#`, randomUUID()], server.adminToken, "404"],
    [["token", "list", user.id], user.token, "403"],
    [["agent", "status", randomUUID(), "banned"], server.adminToken, "404"],
    [["agent", "status", randomUUID(), "gone"], server.adminToken, "422"],
    [["agent", "register", "--name", "x", "--did", "x"], null, "422"],
    [["agent", "list"], secret, "401"],
  ]) {
    const { code, stdout, stderr } = await run(args, token);
    assert.notEqual(code, 0, args.join(" "));
    assert.equal(stdout, "", args.join(" "));
    assert.ok(stderr.includes(why), `${args.join(" ")}: ${stderr}`);
    if (token) assert.ok(!stderr.includes(token), stderr);
  }
  const unreachable = await muster([
    "user",
    "list",
    "--url",
    `http://127.0.0.1:${await freePort()}`,
    "--token",
    secret,
  ]);
  assert.notEqual(unreachable.code, 0);
  assert.ok(unreachable.stderr.length > 0 && !unreachable.stderr.includes(secret));
  for (const args of [["user"], ["user", "destroy"], ["no-such-command"], ["agent", "register"]])
    assert.notEqual((await muster(args)).code, 0, args.join(" "));
  const help = await muster(["user", "create", "--help"], { env: { MUSTER_ADMIN_TOKEN: secret } });
  assert.ok(!help.stdout.includes(secret), "help shows no value of a secret");
});

test("muster cluster status shows the nodes, to the operator alone", async () => {
  const status = await works(["cluster", "status"]);
  const [node, ...others] = status.nodes;
  assert.deepEqual(others, []);
  assert.equal(node.name, status.node);
  assert.deepEqual([node.is_self, node.state, status.isolated], [true, "up", false]);
  assert.ok((await run(["cluster", "status"], "op_not_the_operator")).stderr.includes("401"));
});

test("muster cluster cert makes an authority and certificates once, for their owner alone", async () => {
  const folder = files.file("nodes");
  const make = (...args) => muster(["cluster", "cert", folder, ...args]);
  const made = await make("--node", "a", "--node", "b", "--san", "b.example", "--san", "10.0.0.9");
  assert.equal(made.code, 0, made.stderr);
  assert.match(made.stdout, /Copy .*ca\.pem to every node/);
  const names = (await readdir(folder)).sort();
  assert.deepEqual(names, ["a-key.pem", "a.pem", "b-key.pem", "b.pem", "ca-key.pem", "ca.pem"]);
  for (const name of names) assert.equal((await stat(path.join(folder, name))).mode & 0o777, 0o600, name);
  const certificate = new X509Certificate(await readFile(path.join(folder, "b.pem")));
  const authority = new X509Certificate(await readFile(path.join(folder, "ca.pem")));
  assert.ok(certificate.verify(authority.publicKey) && certificate.checkIssued(authority) && authority.ca);
  assert.equal(certificate.subjectAltName, "URI:muster://node/b, DNS:b, DNS:b.example, IP Address:10.0.0.9");
  assert.ok(
    new Date(certificate.validTo) > Date.now() + 300 * 86_400_000 && new Date(certificate.validFrom) < Date.now(),
  );
  const again = await make("--node", "c", "--node", "a");
  assert.notEqual(again.code, 0);
  assert.match(again.stderr, /a\.pem already exists/);
  assert.deepEqual((await readdir(folder)).sort(), names, "nothing was written");
  assert.equal((await make("--node", "c")).code, 0, "the authority signs again");
});

test("muster ready says by its exit code whether a node serves", async () => {
  assert.equal((await muster(["ready", "--url", server.url])).code, 0);
  assert.notEqual((await muster(["ready", "--url", `http://127.0.0.1:${await freePort()}`])).code, 0);
});
