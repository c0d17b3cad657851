// A node on `[::]`: both address families, and clients that reach it through a sidecar proxy.

import assert from "node:assert/strict";
import { randomBytes } from "node:crypto";
import http from "node:http";
import { after, before, describe, test } from "node:test";
import { forget, runFolder } from "../chaos/folders.mjs";
import { Node } from "../chaos/cluster.mjs";
import { muster } from "../harness/cli.mjs";
import { send } from "../harness/http.mjs";
import { WITHOUT_IPV6 } from "../harness/ipv6.mjs";
import { freePort, NO_CERTIFICATES } from "../harness/server.mjs";

const SIDECAR = "127.0.0.6";
const TRUSTED_PROXY = "127.0.0.7";
/** More than `limits.auth_failures_per_ip`. */
const GUESSES = 15;

describe("a node that listens on [::]", () => {
  const folder = runFolder("addresses");
  let node;
  let metricsPort;

  before(async () => {
    metricsPort = await freePort();
    node = new Node("dual-stack", {
      host: { address: "[::]", wrap: (words) => words },
      port: await freePort(),
      folder,
      env: NO_CERTIFICATES,
      set: [
        "http.allow_plaintext=true",
        `http.metrics_listen="[::]:${metricsPort}"`,
        `http.trusted_proxies=${TRUSTED_PROXY}`,
      ],
    });
    node.url = `http://127.0.0.1:${node.port}`;
    node.launch();
    await node.ready();
  });
  after(async () => {
    await node.kill();
    forget(folder);
  });

  /** Sends wrong keys from an address, and returns the last status. */
  async function guess(localAddress, headers = {}, count = GUESSES) {
    let status;
    for (let n = 0; n < count; n++) {
      const options = { localAddress, headers: { ...headers, "x-api-key": randomBytes(32).toString("hex") } };
      status = await new Promise((resolve, reject) => {
        const request = http.get(`${node.url}/api/v1/tasks`, options, (response) =>
          resolve(response.resume().statusCode),
        );
        request.on("error", reject);
      });
    }
    return status;
  }

  for (const [host, skip] of [
    ["127.0.0.1", false],
    ["[::1]", WITHOUT_IPV6],
  ]) {
    test(`serves clients, metrics and the health check at ${host}`, { skip }, async () => {
      assert.equal((await send(`http://${host}:${metricsPort}/metrics`)).status, 200);
      const ready = await muster(["ready", "--url", `http://${host}:${node.port}`]);
      assert.equal(ready.code, 0, ready.stderr);
    });
  }

  test("is checked over IPv4 by default, because a container may have no ::1", async () => {
    const ready = await muster(["ready"], { env: { MUSTER_HTTP_LISTEN: `[::]:${node.port}` } });
    assert.equal(ready.code, 0, ready.stderr);

    const failed = await muster(["ready"], { env: { MUSTER_HTTP_LISTEN: `[::]:${await freePort()}` } });
    assert.match(failed.stderr, /127\.0\.0\.1/);
  });

  test("throttles wrong keys from a sidecar's address, but not from this machine", async () => {
    assert.equal(await guess(SIDECAR), 429);
    assert.equal(await guess("127.0.0.1"), 401);
  });

  test("tells the clients of a trusted IPv4 proxy apart, and none can claim to be this machine", async () => {
    assert.equal(await guess(TRUSTED_PROXY, { "x-forwarded-for": "2001:db8::1" }), 429);
    assert.equal(await guess(TRUSTED_PROXY, { "x-forwarded-for": "203.0.113.1" }, 1), 401);
    assert.equal(await guess(TRUSTED_PROXY, { "x-forwarded-for": "127.0.0.1" }), 429);
  });
});
