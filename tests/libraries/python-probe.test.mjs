// The kubelet of an IPv6 cluster probes a worker at its IPv6 address.

import assert from "node:assert/strict";
import { test } from "node:test";
import { WITHOUT_IPV6 } from "../harness/ipv6.mjs";
import { inRepository } from "../harness/manual.mjs";
import { python } from "../harness/python.mjs";
import { freePort } from "../harness/server.mjs";

const LIBRARY = { environment: "library", env: { PYTHONPATH: inRepository("sdk/python/src") } };

test("a Python worker's probe takes both families, or IPv4 if there is no IPv6", { skip: WITHOUT_IPV6 }, async () => {
  const both = await python("probe_families.py", [`${await freePort()}`], LIBRARY);
  assert.equal(both.out, "127.0.0.1 200\n::1 200\n", both.err);

  const ipv4 = await python("probe_families.py", [`${await freePort()}`, "--without-ipv6"], LIBRARY);
  assert.equal(ipv4.out, "127.0.0.1 200\n", ipv4.err);
});
