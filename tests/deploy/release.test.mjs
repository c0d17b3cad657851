// The steps of a release that need no other machine: naming a platform, checking the tag, and combining packages.

import assert from "node:assert/strict";
import { createHash } from "node:crypto";
import { mkdir, readdir, readFile, writeFile } from "node:fs/promises";
import path from "node:path";
import { after, before, describe, test } from "node:test";
import { scratch } from "../harness/cli.mjs";
import { root, run } from "./lib/files.mjs";
import { ELF_MACHINE, elf, image, MACH_O_CPU, machO, npmPackage, packageLists, VERSION } from "./lib/platforms.mjs";

const files = await scratch();
after(() => files.remove());

const step = (...words) => run(path.join(root, "scripts/package"), words, { cwd: files.folder });

describe("a binary's headers", () => {
  async function platformOf(form, bytes) {
    await writeFile(files.file("binary"), bytes);
    const program = path.join(root, "scripts/packaging/platform_of.py");
    return (await run("python3", [program, form, files.file("binary")])).stdout.trim();
  }

  test("give the wheel the tag of the oldest system that runs it", async () => {
    for (const [bytes, tag] of [
      [elf(ELF_MACHINE.x86_64, ["GLIBC_2.2.5", "GLIBC_2.34", "GLIBC_2.9", "GCC_4.2.0"]), "manylinux_2_34_x86_64"],
      [elf(ELF_MACHINE.aarch64, ["GLIBC_2.17", "GLIBC_ABI_DT_RELR"]), "manylinux_2_36_aarch64"],
      [machO(MACH_O_CPU.arm64, [11, 0]), "macosx_11_0_arm64"],
      [machO(MACH_O_CPU.arm64, [13, 3]), "macosx_14_0_arm64"],
      [machO(MACH_O_CPU.x86_64, [10, 12]), "macosx_10_12_x86_64"],
    ])
      assert.equal(await platformOf("wheel-tag", bytes), tag);
  });

  test("are refused if no tag would be true", async () => {
    for (const [bytes, stderr] of [
      [elf(ELF_MACHINE.riscv, ["GLIBC_2.27"]), /neither x86-64 nor arm64/],
      [elf(ELF_MACHINE.x86_64, ["GLIBC_PRIVATE"]), /needs GLIBC_PRIVATE/],
      [elf(ELF_MACHINE.x86_64, [], "libssl.so.3"), /libssl.so.3, which is no part of the system/],
      [machO(MACH_O_CPU.arm64, [11, 0], "/opt/homebrew/lib/libz.dylib"), /libz.dylib, which is no part of the system/],
      [machO(MACH_O_CPU.arm64, [11, 0]).subarray(0, 40), /cannot package/],
      ["#!/bin/sh\n", /not a 64-bit executable/],
    ])
      await assert.rejects(platformOf("wheel-tag", bytes), { code: 2, stderr });
  });
});

test("the server and the libraries have one version, and no other tag is published", async () => {
  await step("check-tag", `v${VERSION}`);
  await assert.rejects(step("check-tag", `v${VERSION}-rc.1`), { code: 2, stderr: /not of the form v1.2.3/ });
  await assert.rejects(step("publish", "v0.0.0", "."), { code: 2, stderr: /v0.0.0, but Cargo.toml has the version/ });
});

describe("combining the platforms' packages", () => {
  const [npm, index] = [`muster-server-${VERSION}.tgz`, `muster-${VERSION}-linux.oci.tar`];
  const inRelease = (program, ...words) => run(program, words, { cwd: files.file("the release") });

  before(async () => {
    // The shell stands in for this machine's binary, because it can tell its process id.
    const linux = { os: ["linux"], libc: ["glibc"], cpu: [process.arch] };
    await npmPackage(files.file("linux"), await readFile("/bin/sh"), linux);
    await npmPackage(files.file("new mac"), machO(MACH_O_CPU.arm64, [11, 0]), { os: ["darwin"], cpu: ["arm64"] });
    await npmPackage(files.file("old mac"), machO(MACH_O_CPU.x86_64, [11, 0]), { os: ["darwin"], cpu: ["x64"] });
    await image(files.file("linux"), "amd64");
    await image(files.file("arm"), "arm64");
    await step("combine", "the release", "linux", "new mac", "old mac", "arm");
  });

  test("lists every file with its checksum", async () => {
    const images = ["amd64", "arm64"].map((cpu) => `muster-${VERSION}-linux-${cpu}.oci.tar`);
    const names = [...images.flatMap((name) => [name, `${name}.spdx.json`]), index, npm];
    assert.deepEqual((await readdir(files.file("the release"))).sort(), ["SHA256SUMS", ...names]);
    const { stdout } = await inRelease("sha256sum", "--check", "SHA256SUMS");
    assert.equal(stdout, names.map((name) => `${name}: OK\n`).join(""));
  });

  test("gives npm one package, whose command becomes this machine's binary", async () => {
    await inRelease("npm", "install", "--offline", "--no-audit", "--prefix", files.file("app"), `./${npm}`);
    const installed = files.file("app/node_modules/muster-server");
    const { os, cpu, libc } = JSON.parse(await readFile(`${installed}/package.json`, "utf8"));
    assert.deepEqual({ os, cpu, libc }, { os: ["darwin", "linux"], cpu: ["arm64", "x64"], libc: undefined });
    assert.deepEqual(await readFile(`${installed}/bin/muster-macos-arm64`), machO(MACH_O_CPU.arm64, [11, 0]));
    assert.deepEqual(await readFile(`${installed}/bin/muster-macos-x86_64`), machO(MACH_O_CPU.x86_64, [11, 0]));
    // npx runs the first, and the test kit the second.
    for (const command of [files.file("app/node_modules/.bin/muster"), `${installed}/bin/muster`]) {
      const running = run(command, ["-c", 'echo "$$ $0"', "two  words"], { env: { PATH: "/absent" } });
      assert.equal((await running).stdout, `${running.child.pid} two  words\n`);
    }
  });

  test("gives the images one index, under their name", async () => {
    const read = async (name) => (await inRelease("tar", "-xOf", index, name)).stdout;
    async function follow({ digest, size }) {
      const blob = await read(`blobs/${digest.replace(":", "/")}`);
      assert.deepEqual([`sha256:${createHash("sha256").update(blob).digest("hex")}`, blob.length], [digest, size]);
      return JSON.parse(blob);
    }
    const { manifests: entries } = JSON.parse(await read("index.json"));
    const names = entries.map(({ annotations }) => annotations["org.opencontainers.image.ref.name"]);
    assert.deepEqual(names, [`localhost/muster:${VERSION}`]);
    const found = [];
    for (const entry of (await follow(entries[0])).manifests) {
      const { architecture } = await follow((await follow(entry)).config);
      found.push(`${entry.platform.os}/${entry.platform.architecture} has ${architecture}`);
    }
    assert.deepEqual(found, ["linux/amd64 has amd64", "linux/arm64 has arm64"]);
  });

  test("fails rather than write an SBOM without the crates or the system's packages", async () => {
    for (const [missing, stderr] of [
      ["usr/share/doc/muster/Cargo.lock", /syft found no cargo packages/],
      ["var/lib/dpkg/status.d/libc6", /syft found no deb packages/],
    ]) {
      const contents = packageLists("amd64");
      delete contents[missing];
      await image(files.file("incomplete"), "amd64", contents);
      await assert.rejects(step("combine", "other", "incomplete"), { code: 2, stderr });
    }
  });

  test("overwrites nothing, and takes no other version", async () => {
    await mkdir(files.file("stale"));
    await writeFile(files.file("stale/muster_0.0.0_amd64.deb"), "");
    for (const [words, stderr] of [
      [["the release", "linux"], /the release is not empty/],
      [["other", "arm", "arm"], /two folders have muster-/],
      [["other", "new mac", "new mac"], /two npm packages are for macos-arm64/],
      [["other", "stale"], /not a package of version/],
      [["other", "absent"], /absent has no packages/],
      [["--registry", "https://registry.example", "other", "arm"], /not a registry's host and path/],
      [["--registry", "owner/name", "other", "arm"], /not a registry's host and path/],
    ])
      await assert.rejects(step("combine", ...words), { code: 2, stderr });
  });
});
