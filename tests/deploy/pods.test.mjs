// The chart's containers, as `helm template` renders them, under Podman. lib/pods stands in for the kubelet and the
// controllers, and programs/scale-chart.mjs has the steps and their checks.

import assert from "node:assert/strict";
import { mkdir, readdir } from "node:fs/promises";
import path from "node:path";
import { after, before, test } from "node:test";
import { Child, tail } from "../chaos/child.mjs";
import { scratch } from "../harness/cli.mjs";
import { WITHOUT_IPV6 } from "../harness/ipv6.mjs";
import { NODE } from "../harness/javascript.mjs";
import { binary } from "../harness/server.mjs";
import { describeUnless } from "../harness/skips.mjs";
import { root, run } from "./lib/files.mjs";

const PROGRAM = path.join(import.meta.dirname, "programs/scale-chart.mjs");
const NAMESPACES = ["--net", "--mount", "--cgroup", "--pid", "--mount-proc", "--kill-child"];
const RUN_MS = 270_000;

// Nodes also find each other through Redis, so only a run without it depends on the headless Service's name.
const RUNS = [
  { family: "IPv4", hasRedis: false },
  { family: "IPv6", hasRedis: true },
];

// What Podman and the stores write goes to memory. The shell is process 1, and takes every other process with it.
const ENTER = `
  for folder in /run /var/lib/containers; do mkdir -p $folder; mount -t tmpfs tmpfs $folder; done
  mount -t cgroup2 -o ro cgroup2 /sys/fs/cgroup
  export TMPDIR=/run
  "$@" || exit`;

const inNamespaces = (...command) => [...NAMESPACES, "bash", "-ec", ENTER, "bash", ...command];

/** Why there can be no pods here, or null. Any failure but a missing privilege is the test's own. */
async function whyNoPods() {
  if (process.getuid() !== 0) return "the pods' namespaces need root";
  try {
    await run("unshare", inNamespaces("true"));
    return null;
  } catch (error) {
    const [refusal] = /.*(not permitted|permission denied).*/i.exec(error.stderr) ?? [];
    if (!refusal) throw error;
    return `this container cannot make namespaces: ${refusal}`;
  }
}

async function logsIn(folder) {
  const names = (await readdir(folder)).filter((name) => name.endsWith(".log"));
  return names.map((name) => `--- ${name}\n${tail(path.join(folder, name), 40)}`).join("\n");
}

describeUnless(await whyNoPods(), "the chart's cluster under Podman", () => {
  let files, archive;
  before(async () => {
    files = await scratch();
    const options = ["--binary", path.resolve(binary()), "--output", files.folder];
    archive = (await run(path.join(root, "scripts/package"), [...options, "oci"])).stdout.trim();
  });
  after(() => files?.remove());

  for (const { family, hasRedis } of RUNS) {
    const title = `with only ${family}, it scales from 2 to 4 to 2 pods, and readers get each chunk once and in order`;
    test(title, { skip: family === "IPv6" && WITHOUT_IPV6 }, async (t) => {
      const folder = files.file(family);
      await mkdir(folder);
      const program = new Child({
        name: "scale-chart",
        command: "unshare",
        args: inNamespaces(...NODE, PROGRAM, family, archive, folder, `cluster.redis=${hasRedis}`),
        env: { TEST_MUSTER_BIN: path.resolve(binary()) },
        log: path.join(folder, "scale-chart.log"),
      });
      const timer = setTimeout(() => program.signal("SIGKILL"), RUN_MS);
      const ended = await program.exited;
      clearTimeout(timer);

      assert.deepEqual(ended, { code: 0, signal: null }, await logsIn(folder));
      const { steps, chunks } = JSON.parse(tail(program.log, 1));
      for (const { replicas, seconds, streams } of steps) {
        t.diagnostic(`${replicas} pods after ${seconds} s, and then ${streams} streams`);
      }
      t.diagnostic(`${chunks} chunks`);
    });
  }
});
