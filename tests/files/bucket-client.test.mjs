// The S3 client against a local mock: retries, regions, object names, renewed credentials and `muster doctor`.

import assert from "node:assert/strict";
import { randomUUID } from "node:crypto";
import { once } from "node:events";
import { writeFile } from "node:fs/promises";
import { createServer } from "node:http";
import { buffer } from "node:stream/consumers";
import { test } from "node:test";
import { muster, scratch } from "../harness/cli.mjs";
import { Files } from "../harness/files.mjs";
import { Server, until } from "../harness/server.mjs";

const KEYS = { AWS_ACCESS_KEY_ID: "id", AWS_SECRET_ACCESS_KEY: "secret", AWS_SESSION_TOKEN: "private-token" };
const xml = (fields) =>
  Object.entries(fields)
    .map(([name, value]) => `<${name}>${typeof value === "object" ? xml(value) : value}</${name}>`)
    .join("");

/** Serves a bucket at /files, STS at /sts and a pod's credentials at /pod. A key is named after the token that got it. */
class MockAws {
  objects = new Map();
  requests = [];
  issued = 0;
  lifetimeMs = 3_600_000;
  /** Returns the status and code with which a request fails. The status 0 cuts the connection. */
  failure = () => undefined;
  deletionHeaders = {};

  static async start(t) {
    const aws = new MockAws();
    const server = createServer(async (request, response) => aws.#handle(request, await buffer(request), response));
    await once(server.listen(0, "127.0.0.1"), "listening");
    const folder = await scratch();
    t.after(() => server.close().closeAllConnections());
    t.after(folder.remove);
    const url = `http://127.0.0.1:${server.address().port}`;
    return Object.assign(aws, { url, folder, settings: ["files.bucket=files", `files.endpoint=${url}`] });
  }

  #handle({ method, url, headers }, body, response) {
    const fail = (status, Code) => response.writeHead(status).end(xml({ Error: { Code, Message: "private-token" } }));
    const [, key, region] = /Credential=(.*?)\/\d+\/(.*?)\//.exec(headers.authorization) ?? [];
    // A node renews the mark in the background, at a time that no test controls.
    const isMark = url.endsWith("muster-mark");
    if (!isMark) this.requests.push({ url, key, region, token: headers["x-amz-security-token"] });
    const failure = !isMark && this.failure(method);
    if (failure) return failure[0] ? fail(...failure) : response.destroy();
    if (!url.startsWith("/files/")) return response.end(this.#credentials(new URL(url, this.url), headers));
    if (method === "GET" && !this.objects.has(url)) return fail(404, "NoSuchKey");
    if (method === "PUT") this.objects.set(url, body);
    if (method === "DELETE") this.objects.delete(url);
    const extraHeaders = method === "DELETE" ? this.deletionHeaders : {};
    response.writeHead(200, { etag: '"1"', ...extraHeaders }).end(method === "GET" ? this.objects.get(url) : "");
  }

  #credentials({ pathname, searchParams }, headers) {
    this.issued += 1;
    const common = { SecretAccessKey: "secret", Expiration: new Date(Date.now() + this.lifetimeMs).toISOString() };
    if (pathname === "/pod") return JSON.stringify({ ...common, AccessKeyId: headers.authorization, Token: "session" });
    const Credentials = { ...common, AccessKeyId: searchParams.get("WebIdentityToken"), SessionToken: "session" };
    return xml({ AssumeRoleWithWebIdentityResponse: { AssumeRoleWithWebIdentityResult: { Credentials } } });
  }

  async startNode(t, env, ...settings) {
    const server = await Server.start({ set: [...this.settings, ...settings], env });
    t.after(() => server.end());
    this.node = server;
    return new Files(server, await server.agent());
  }

  /** The doctor's finding on the bucket. */
  async doctor(env, ...settings) {
    const flags = [...this.settings, ...settings].flatMap((setting) => ["--set", setting]);
    const { stdout } = await muster(["doctor", "--json", ...flags], { env, cwd: this.folder.folder });
    assert.doesNotMatch(stdout, /private-token/);
    const { status, detail } = JSON.parse(stdout).find(({ check }) => check === "bucket");
    return `${status}: ${detail}`;
  }
}

test("transient failures are retried a few times, and others are not", async (t) => {
  const aws = await MockAws.start(t);
  const files = await aws.startNode(t, KEYS);
  for (const failure of [
    [400, "RequestTimeout"],
    [408, ""],
    [409, "OperationAborted"],
    [429, ""],
    [503, "SlowDown"],
    [0],
  ]) {
    const pending = new Set(["PUT", "GET"]);
    aws.failure = (method) => pending.delete(method) && failure;
    // The node would delete the objects of a duplicate in the background.
    const content = randomUUID();
    assert.equal(String(await files.read(await files.upload(content))), content);
    assert.equal(pending.size, 0);
  }
  const file = await files.upload("content");
  for (const [failure, expectedTries, code] of [
    [[500, "InternalError"], 4, "STORE_UNAVAILABLE"],
    [[400, "ExpiredToken"], 1, "STORE_UNAVAILABLE"],
    [[404, "NoSuchBucket"], 1, "STORE_UNAVAILABLE"],
    [[404, "NoSuchKey"], 1, "FILE_DAMAGED"],
  ]) {
    aws.failure = () => failure;
    aws.requests = [];
    assert.deepEqual([(await files.ask("GET", `/${file.id}`)).error.code, aws.requests.length], [code, expectedTries]);
  }
  assert.doesNotMatch(files.server.logs, /private-token/);
});

for (const [name, variables] of Object.entries({
  "a web identity": (url, file) => ({
    AWS_WEB_IDENTITY_TOKEN_FILE: file,
    AWS_ROLE_ARN: "arn:aws:iam::1:role/muster",
    AWS_ENDPOINT_URL_STS: `${url}/sts`,
  }),
  "a pod identity": (url, file) => ({
    AWS_CONTAINER_CREDENTIALS_FULL_URI: `${url}/pod`,
    AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE: file,
  }),
})) {
  test(`the credentials of ${name} are cached, and renewed with the rotated token before they expire`, async (t) => {
    const aws = await MockAws.start(t);
    const tokenFile = aws.folder.file("token");
    const env = variables(aws.url, tokenFile);
    await writeFile(tokenFile, "first");
    aws.lifetimeMs = 200_000;
    const files = await aws.startNode(t, env);
    const keyInUse = () => files.upload(randomUUID()).then(() => aws.requests.at(-1).key);
    assert.deepEqual([await keyInUse(), aws.requests.at(-1).token], ["first", "session"]);

    await writeFile(tokenFile, "second");
    aws.lifetimeMs = 3_600_000;
    await until("the new key is in use", async () => (await keyInUse()) === "second");
    const { issued } = aws;
    assert.deepEqual([await keyInUse(), aws.issued], ["second", issued]);

    await writeFile(tokenFile, "private-token");
    aws.failure = () => [403, "AccessDenied"];
    assert.match(await aws.doctor(env), /^fail.*credential service returned 403 Forbidden AccessDenied/);
  });
}

test("the doctor finds each missing permission and incomplete credentials", async (t) => {
  const aws = await MockAws.start(t);
  assert.match(await aws.doctor(KEYS), /^ok/);
  assert.equal(aws.objects.size, 0);
  for (const denied of ["GET", "PUT", "DELETE"]) {
    aws.failure = (method) => method === denied && [403, "AccessDenied"];
    assert.match(await aws.doctor(KEYS), /^fail.*the bucket returned 403 Forbidden AccessDenied$/, denied);
  }
  assert.match(await aws.doctor({ AWS_ACCESS_KEY_ID: "id" }), /^fail.*AWS_SECRET_ACCESS_KEY is not/);
});

test("a bucket that keeps deleted objects is reported", async (t) => {
  const aws = await MockAws.start(t);
  const versioned = { "x-amz-delete-marker": "true", "x-amz-version-id": "3" };
  for (const [headers, finding] of [
    [{ "x-amz-version-id": "3" }, /^ok/],
    [{ ...versioned, "x-amz-version-id": "null" }, /^ok/],
    [versioned, /^warn.*versioning enabled/],
  ]) {
    aws.deletionHeaders = headers;
    assert.match(await aws.doctor(KEYS), finding);
  }

  const files = await aws.startNode(t, KEYS);
  await files.ask("DELETE", `/${(await files.upload("a")).id}`);
  await until("the node warns", () => /versioning enabled/.test(aws.node.logs));
});

test("a second database in the same bucket and prefix is reported by both, and by the doctor", async (t) => {
  const aws = await MockAws.start(t);
  const warning = /Another database has used this bucket and prefix/;
  async function renewMark({ server }) {
    const before = String(aws.objects.get("/files/muster-mark"));
    await server.advanceClock(601_000, { purge: true });
    await until("a new mark", () => String(aws.objects.get("/files/muster-mark")) !== before);
  }

  const original = await aws.startNode(t, KEYS, "drills.enabled=true");
  await renewMark(original);
  await renewMark(original);
  assert.doesNotMatch(original.server.logs, warning);
  assert.match(await aws.doctor(KEYS), /^ok/);

  const second = await aws.startNode(t, KEYS, "drills.enabled=true");
  await renewMark(second);
  await renewMark(original);
  await until("both warn", () => warning.test(second.server.logs) && warning.test(original.server.logs));
  assert.match(await aws.doctor(KEYS), /^warn: Another database/);
});

test("the most specific region wins, and every prefix names the same objects as in earlier releases", async (t) => {
  const aws = await MockAws.start(t);
  const both = { AWS_REGION: "eu-west-1", AWS_DEFAULT_REGION: "eu-west-2" };
  for (const [env, settings, region, prefix] of [
    [{}, ["files.prefix=/a b/ü+%-"], "us-east-1", "a%20b/%C3%BC%2B%25-"],
    [both, ["files.prefix=a//"], "eu-west-1", "a//"],
    [{ ...both, AWS_REGION: "" }, ["files.prefix=./a/../b/"], "eu-west-2", "b/"],
    [both, ["files.region=us-east-1"], "us-east-1", ""],
  ]) {
    assert.match(await aws.doctor({ ...KEYS, ...env }, ...settings), /^ok/);
    const url = `/files/${prefix}muster-doctor`;
    assert.deepEqual(aws.requests.at(-1), { url, region, key: "id", token: KEYS.AWS_SESSION_TOKEN });
  }
});
