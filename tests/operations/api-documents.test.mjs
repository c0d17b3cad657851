// The API documents that a node serves, and that its routes answer as they say.

import assert from "node:assert/strict";
import { randomUUID } from "node:crypto";
import { readFile } from "node:fs/promises";
import { before, test } from "node:test";
import { trackServers } from "../harness/cleanup.mjs";
import { inRepository } from "../harness/manual.mjs";
import { cast } from "../harness/server.mjs";
import { sized } from "../harness/size.mjs";
import { refused } from "./lib/answers.mjs";

const docs = (name) => readFile(inRepository(`docs/${name}`), "utf8");

const { start } = trackServers();

let server;
before(async () => (server = await start()));

test("the documents that are served are those in the repository", async () => {
  for (const name of ["openapi.json", "asyncapi.json"]) {
    const answer = await server.request("GET", `/api/v1/${name}`);
    assert.equal(answer.status, 200);
    assert.match(answer.headers.get("content-type"), /^application\/json/);
    assert.deepEqual(answer.body, JSON.parse(await docs(name)), name);
  }
  const served = (await server.request("GET", "/api/v1/errors.json")).body;
  const table = (await docs("errors.md")).split("\n## ").find((section) => section.startsWith("Request errors"));
  const rows = table.split("\n").filter((line) => /^\| `/.test(line));
  const documented = rows.map((row) => {
    const [reason, code, status, retryable, meaning] = row
      .split("|")
      .slice(1, -1)
      .map((cell) => cell.trim());
    return {
      reason: reason.slice(1, -1),
      rest_code: code.slice(1, -1),
      http_status: Number(status),
      retryable: retryable === "yes",
      meaning,
    };
  });
  assert.deepEqual(served, documented);
});

test("every endpoint that wants a credential refuses none and a wrong one", async () => {
  const { paths } = JSON.parse(await docs("openapi.json"));
  let checked = 0;
  for (const [template, methods] of Object.entries(paths)) {
    const target = template.replace(/\{[^}]+\}/g, randomUUID());
    for (const [method, operation] of Object.entries(methods)) {
      if (operation.security?.some((one) => Object.keys(one).length === 0)) continue;
      for (const as of [{}, { key: "ap_wrong" }, { token: "op_wrong" }]) {
        const body = operation.requestBody ? { public_key: "x" } : undefined;
        refused(
          await server.request(method.toUpperCase(), target, { ...as, body }),
          401,
          "UNAUTHORIZED",
          `${method} ${template}`,
        );
      }
      checked++;
    }
  }
  assert.ok(checked > 35, `${checked} endpoints`);
});

test("endpoints answer as documented, whoever asks", async () => {
  const { paths } = JSON.parse(await docs("openapi.json"));
  const errors = new Map((await server.request("GET", "/api/v1/errors.json")).body.map((one) => [one.reason, one]));
  const { user, client } = await cast(server);
  const callers = {
    agent: { key: client.key },
    user: { token: user.token },
    "user as agent": { token: user.token, agent: client.id },
    operator: { token: server.adminToken },
  };
  const unexpected = [];
  for (const [template, methods] of Object.entries(paths)) {
    const askers = [[randomUUID(), Object.keys(callers)]];
    if (template.includes("{")) askers.push(["no-id", sized(["user as agent", "operator"], Object.keys(callers))]);
    for (const [id, names] of askers) {
      // A stream of events ends only if it resumes what is not there.
      const target = template.replace(/\{[^}]+\}/g, id).replace(/\/events$/, "$&?after_version=1");
      for (const [method, operation] of Object.entries(methods)) {
        // These two end what the others are shown by.
        if (/rotate-key|logout/.test(template)) continue;
        for (const who of names) {
          const answer = await server.request(method.toUpperCase(), target, {
            ...callers[who],
            body: ["post", "put"].includes(method) ? {} : undefined,
          });
          if (!(String(answer.status) in operation.responses))
            unexpected.push(`${method} ${target} as ${who}: ${answer.status}`);
          if (template.startsWith("/v1/")) {
            refused(answer, 401, "UNAUTHORIZED", `${method} ${template}`);
          } else if (answer.status >= 400) {
            const { code, details } = answer.error;
            assert.equal(errors.get(details.reason)?.rest_code, code, `${method} ${target}: ${answer.text}`);
            assert.equal(errors.get(details.reason)?.http_status, answer.status);
          }
        }
      }
    }
  }
  assert.deepEqual(unexpected, []);
});

test("unknown routes and methods are told in the envelope", async () => {
  const agent = await server.agent();
  for (const target of [
    "/",
    "/api",
    "/api/v1",
    "/api/v2/tasks",
    "/api/v1/nothing",
    "/api/v1/tasks/x/y/z",
    "/metrics/x",
    "/%00",
    "/favicon.ico",
  ]) {
    refused(await server.request("GET", target, { key: agent.key }), 404, "ROUTE_NOT_FOUND", target);
  }
  // Slashes too many, as of an address that ended in one, never matter.
  assert.equal((await server.request("GET", "//live")).status, 200);
  const { paths } = JSON.parse(await docs("openapi.json"));
  for (const [template, methods] of Object.entries(paths)) {
    const target = template.replace(/\{[^}]+\}/g, randomUUID());
    for (const method of ["get", "put", "post", "delete", "patch"]) {
      // A template may be another one's case: its methods are routed there.
      if (method in methods || template === "/api/v1/agents/{id}") continue;
      refused(
        await server.request(method.toUpperCase(), target, { key: agent.key }),
        405,
        "METHOD_NOT_ALLOWED",
        `${method} ${template}`,
      );
    }
  }
});

test("a refused method comes with those that are allowed", async () => {
  for (const [method, target, allowed] of [
    ["DELETE", "/live", "GET"],
    ["PATCH", "/api/v1/tasks", "POST"],
  ]) {
    const answer = await server.request(method, target);
    assert.equal(answer.status, 405);
    // RFC 9110 §15.5.6: the answer must say them.
    assert.match(answer.headers.get("allow") ?? "", new RegExp(allowed), `${method} ${target}`);
  }
});
