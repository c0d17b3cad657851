// The cases of proxies.json, against the TypeScript library.

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { test } from "node:test";
import { findProxy } from "../typescript/dist/client/http/proxy.js";

const CASES = JSON.parse(readFileSync(new URL("proxies.json", import.meta.url), "utf8"));

test("the variables name the same proxy as in the other libraries", () => {
  for (const { url, env, proxy, credentials, invalid } of CASES) {
    const find = () => findProxy(new URL(url), env);
    if (invalid) {
      assert.throws(find, ({ message }) => message.includes(invalid) && !message.includes("secret"));
      continue;
    }
    const login = credentials && `Basic ${Buffer.from(credentials).toString("base64")}`;
    const expected = proxy && { origin: proxy, headers: login ? { "proxy-authorization": login } : {} };
    assert.deepEqual(find(), expected, JSON.stringify({ url, env }));
  }
});

test("a SOCKS proxy is not used, and the library says so", (t) => {
  const warn = t.mock.method(console, "warn", () => {});
  assert.equal(findProxy(new URL("http://muster.test"), { ALL_PROXY: "socks5://proxy.test:1080" }), undefined);
  assert.match(warn.mock.calls[0].arguments[0], /ALL_PROXY names a SOCKS proxy/);
});
