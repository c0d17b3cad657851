// The load generator measures another server in the same run.

import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import path from "node:path";
import { test } from "node:test";
import { promisify } from "node:util";
import { inRepository } from "../harness/manual.mjs";
import { binary } from "../harness/server.mjs";

const bench = (...words) =>
  promisify(execFile)(path.join(path.dirname(binary()), "muster-bench"), ["--short-ms=200", ...words], {
    cwd: inRepository("tests"),
  });

test("a peer gets a row beside the node's, with the CPU of the shell's child", async () => {
  const { stdout } = await bench("short", "fan-out-1000", "--peer", "cd bench; node peer.mjs; true");
  const rows = stdout.split("\n").map((row) => row.split(" | "));
  for (const window of [1, 16]) {
    for (const who of ["", ": cd bench; node peer.mjs; true"]) {
      const [, rate, ofFloor, cpu] =
        rows.find(([name]) => name === `| fan-out, 1000 readers, ${window} in flight${who}`) ?? [];
      assert.ok(Number(rate) > 0 && Number(cpu) > 0 && /^\d+ %$/.test(ofFloor), stdout);
    }
  }
});

test("a peer without REST is said to have none", async () => {
  const peer = `node -e 'require("http").createServer((_, response) => response.writeHead(404).end()).listen(process.env.PORT, "127.0.0.1")'`;
  assert.match((await bench("short", "rest-chunk", "--peer", peer)).stdout, /: node -e .* it takes no chunks by REST/);
});

test("a misspelt scenario is refused", async () => {
  await assert.rejects(bench("fanout"), { code: 2, stderr: /There are: fan-out-1000/ });
});
