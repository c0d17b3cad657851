// Makes a release of the binary under test, pushes it to a real registry, and pulls back its image, chart and SBOMs.

import assert from "node:assert/strict";
import { createHash } from "node:crypto";
import { mkdir, readdir, readFile, writeFile } from "node:fs/promises";
import path from "node:path";
import { after, before, describe, test } from "node:test";
import { scratch } from "../harness/cli.mjs";
import { codeBlocks } from "../harness/manual.mjs";
import { binary } from "../harness/server.mjs";
import { documents, root, run, yaml } from "./lib/files.mjs";
import { image, VERSION } from "./lib/platforms.mjs";
import { startRegistry } from "./lib/registry.mjs";

const PACKAGE = path.join(root, "scripts/package");
const TAG = `v${VERSION}`;
const CHART = `muster-${VERSION}.tgz`;
/** The processors as OCI names them. The other one gets an image without a binary. */
const [THIS_CPU, OTHER_CPU] = process.arch === "x64" ? ["amd64", "arm64"] : ["arm64", "amd64"];

const files = await scratch();
const registry = await startRegistry();
after(async () => {
  await registry.stop();
  await files.remove();
});

// The scripts are not signed in: they get only the variables that the workflow gives them.
const environment = { ...process.env, ...registry.trust, HELM_CACHE_HOME: files.file("helm") };
const credentials = { REGISTRY_USERNAME: registry.username, REGISTRY_PASSWORD: registry.password };
const stepOptions = (env) => ({ cwd: files.folder, env: { ...environment, ...credentials, ...env } });
const step = (words, env) => run(PACKAGE, words, stepOptions(env));

/** Runs a command as a user who is signed in to the registry. */
async function asUser(program, words, env = {}) {
  const options = { cwd: files.file("user"), env: { ...environment, ...registry.signedIn, ...env } };
  return (await run(program, words, options)).stdout.trim();
}
const oras = (...words) => asUser("oras", words);

async function runManual(heading, address) {
  const [{ code }] = await codeBlocks("docs/install.md", heading);
  await asUser("bash", ["-eo", "pipefail", "-c", code], { REGISTRY: address });
}

/** Every tag in the repositories under an address, with the digest that it names. */
async function published(address) {
  const digests = {};
  for (const repository of (await oras("repo", "ls", address)).split("\n").filter(Boolean)) {
    for (const tag of (await oras("repo", "tags", `${address}/${repository}`)).split("\n")) {
      digests[`${repository}:${tag}`] = await oras("resolve", `${address}/${repository}:${tag}`);
    }
  }
  return digests;
}

/** The packages of a type in an SBOM, each as "name version". */
function listed(sbom, type) {
  const hasType = ({ externalRefs = [] }) =>
    externalRefs.some((ref) => ref.referenceLocator.startsWith(`pkg:${type}/`));
  return sbom.packages.filter(hasType).map(({ name, versionInfo }) => `${name} ${versionInfo}`);
}

const readJson = async (name) => JSON.parse(await readFile(files.file(name), "utf8"));

before(async () => {
  await mkdir(files.file("user"));
  await image(files.file("other platform"), OTHER_CPU);
});

describe("a pushed release", () => {
  const asGitHubSpellsIt = `${registry.host}/Some-Owner`;
  const address = `${registry.host}/some-owner`;
  const unpacked = (name) => files.file(`user/unpacked/rootfs/${name}`);
  let archiveName, imageName;

  before(async () => {
    const { stdout } = await step(["--binary", path.resolve(binary()), "--output", "built", "tar", "oci"], {
      GZIP: "-1",
    });
    [archiveName, imageName] = stdout.split("\n").map((file) => path.basename(file));
    await step(["combine", "--registry", asGitHubSpellsIt, "the release", "built", "other platform"]);

    const tracing = ["-f", "--seccomp-bpf", "-e", "trace=execve", "-s", "65536", "-o", "commands"];
    await run("strace", [...tracing, PACKAGE, "push", TAG, "the release", asGitHubSpellsIt], stepOptions());

    await oras(
      "copy",
      "--platform",
      `linux/${THIS_CPU}`,
      `${address}/muster:${VERSION}`,
      "--to-oci-layout",
      "pulled:muster",
    );
    await asUser("umoci", ["unpack", "--rootless", "--image", "pulled:muster", "unpacked"]);
  });

  test("has an image for both platforms, under its version and as latest, whose binary runs", async () => {
    const { manifests } = JSON.parse(await oras("manifest", "fetch", `${address}/muster:${VERSION}`));
    assert.deepEqual(manifests.map(({ platform }) => platform.architecture).sort(), ["amd64", "arm64"]);
    assert.equal(
      await oras("resolve", `${address}/muster:latest`),
      await oras("resolve", `${address}/muster:${VERSION}`),
    );
    assert.equal(await asUser(unpacked("usr/local/bin/muster"), ["--version"]), `muster ${VERSION}`);
  });

  test("has the release's chart, which runs that image by default", async () => {
    await runManual("From a registry", address);
    const checksum = createHash("sha256")
      .update(await readFile(files.file(`user/${CHART}`)))
      .digest("hex");
    assert.ok((await readFile(files.file("the release/SHA256SUMS"), "utf8")).includes(`${checksum}  ${CHART}\n`));

    const { version, appVersion } = yaml(await asUser("helm", ["show", "chart", CHART]));
    assert.deepEqual([version, appVersion], [VERSION, VERSION]);

    const rendered = documents(await asUser("helm", ["template", "muster", CHART]));
    const pod = rendered.find((object) => object?.kind === "StatefulSet").spec.template.spec;
    assert.deepEqual(
      pod.containers.map((container) => container.image),
      [`${address}/muster:${VERSION}`],
    );
  });

  test("has each platform's SBOM attached to that platform's image", async () => {
    await runManual("Software bill of materials", address);
    const pulled = (await readdir(files.file("user"))).filter((name) => name.endsWith(".spdx.json"));
    assert.match(pulled.join(), /^muster-[\d.]+-linux-(x86_64|amd64)\.oci\.tar\.spdx\.json$/);

    for (const [cpu, name] of [
      [THIS_CPU, `${imageName}.spdx.json`],
      [OTHER_CPU, `muster-${VERSION}-linux-${OTHER_CPU}.oci.tar.spdx.json`],
    ]) {
      const found = JSON.parse(
        await oras("discover", "--platform", `linux/${cpu}`, "--format", "json", `${address}/muster:${VERSION}`),
      );
      const [attached, ...others] = found.manifests ?? found.referrers;
      assert.deepEqual([attached.artifactType, others], ["application/spdx+json", []]);

      await oras("pull", "--output", cpu, attached.reference);
      const sbom = await readJson(`user/${cpu}/${name}`);
      assert.equal(sbom.spdxVersion, "SPDX-2.3");
      assert.deepEqual(sbom, await readJson(`the release/${name}`));
    }
  });

  test("lists the crates that are linked into the binary in its SBOMs, and no others", async () => {
    const crates = listed(await readJson(`the release/${imageName}.spdx.json`), "cargo");
    const cratesOfArchive = listed(await readJson(`the release/${archiveName}.spdx.json`), "cargo");
    assert.deepEqual(cratesOfArchive.toSorted(), crates.toSorted());

    // The binary itself names the source folder of each crate that can panic or log.
    const bytes = await readFile(unpacked("usr/local/bin/muster"), "latin1");
    const folders = new Set(bytes.match(/(?<=\/registry\/src\/[\w.-]+\/)[\w.+-]+(?=\/)/g));
    assert.ok(folders.size > 100, `the binary names only ${folders.size} crates`);
    const listedFolders = crates.map((crate) => crate.replace(" ", "-"));
    assert.deepEqual(
      [...folders].filter((folder) => !listedFolders.includes(folder)),
      [],
    );

    const notices = await readFile(unpacked("usr/share/doc/muster/THIRD-PARTY-NOTICES.txt"), "utf8");
    const withNotice = [...notices.matchAll(/^={64}\n(\S+) v(\S+):/gm)].map(
      ([, name, version]) => `${name} ${version}`,
    );
    assert.deepEqual(crates.filter((crate) => !crate.startsWith("muster")).sort(), withNotice.sort());
    assert.ok(crates.includes(`muster ${VERSION}`));

    // Cargo.lock has these for tests, for macros, for build scripts and for Windows.
    const names = crates.map((crate) => crate.split(" ")[0]);
    for (const name of ["proptest", "serde_derive", "cc", "windows-sys"]) assert.ok(!names.includes(name), name);
  });

  test("lists the Debian packages of the image's libraries and certificates in its SBOM, and nothing else", async () => {
    const libraries = (await asUser("find", [unpacked(""), "-name", "*.so*", "-printf", "*/%f\n"])).split("\n");
    const owners = await asUser("dpkg-query", ["--search", ...libraries]);
    const native = owners.match(new RegExp(`^[\\w.+-]+:${THIS_CPU}(?=: )`, "gm"));
    const format = ["--show", "--showformat", "${Package} ${Version}\n"];
    const expected = await asUser("dpkg-query", [...format, "ca-certificates", ...new Set(native)]);

    const sbom = await readJson(`the release/${imageName}.spdx.json`);
    assert.deepEqual(listed(sbom, "deb").sort(), expected.split("\n").sort());
    const known = [...listed(sbom, "deb"), ...listed(sbom, "cargo"), ...listed(sbom, "oci")];
    assert.equal(sbom.packages.length, known.length);
  });

  test("had the password on no command line", async () => {
    const commands = await readFile(files.file("commands"), "utf8");
    assert.match(commands, /\["oras", "copy"/);
    assert.match(commands, /\["helm", "push"/);

    const [unescapedPart] = registry.password.split(" ");
    const encoded = Buffer.from(`${registry.username}:${registry.password}`).toString("base64");
    for (const secret of [unescapedPart, encoded]) assert.ok(!commands.includes(secret));
  });
});

describe("pushing", () => {
  /** Makes a small release for its own place in the registry. */
  async function smallRelease(name) {
    const address = `${registry.host}/${name}`;
    await step(["combine", "--registry", address, name, "other platform"]);
    return { address, push: (env) => step(["push", TAG, name, address], env) };
  }

  /** Publishes something else under a reference, and returns its digest. */
  async function occupy(reference) {
    await writeFile(files.file("user/other"), reference);
    return JSON.parse(await oras("push", "--format", "json", reference, "other")).digest;
  }

  test("again finishes an interrupted push, and then changes nothing", async () => {
    const { address, push } = await smallRelease("repeated");
    const helm = await asUser("bash", ["-c", "command -v helm"]);
    await mkdir(files.file("failing"));
    await writeFile(files.file("failing/helm"), `#!/bin/sh\n[ "$1" != push ] && exec '${helm}' "$@"\n`, {
      mode: 0o755,
    });
    await assert.rejects(push({ PATH: `${files.file("failing")}:${process.env.PATH}` }));
    const interrupted = await published(address);
    assert.ok(`muster:${VERSION}` in interrupted && !("muster:latest" in interrupted));

    await push();
    const finished = await published(address);
    const { "muster:latest": latest, [`charts/muster:${VERSION}`]: chart, ...unchanged } = finished;
    assert.deepEqual([latest, unchanged], [interrupted[`muster:${VERSION}`], interrupted]);
    assert.ok(chart);

    await push();
    assert.deepEqual(await published(address), finished);
  });

  test("moves latest only to the highest version that is not a pre-release", async () => {
    const { address, push } = await smallRelease("versions");
    await occupy(`${address}/muster:0.0.9,latest`);
    await occupy(`${address}/muster:1000.0.0-rc.1`);
    await push();
    assert.equal(
      await oras("resolve", `${address}/muster:latest`),
      await oras("resolve", `${address}/muster:${VERSION}`),
    );

    const newer = await occupy(`${address}/muster:1000.0.0,latest`);
    assert.match((await push()).stdout, /latest is not moved/);
    assert.equal(await oras("resolve", `${address}/muster:latest`), newer);
  });

  for (const repository of ["muster", "charts/muster"]) {
    test(`never replaces a published version of ${repository}`, async () => {
      const { address, push } = await smallRelease(`taken-${repository.replace("/", "-")}`);
      const digest = await occupy(`${address}/${repository}:${VERSION}`);
      await assert.rejects(push(), { code: 2, stderr: /already published with other content/ });
      assert.deepEqual(await published(address), { [`${repository}:${VERSION}`]: digest });
    });
  }

  test("rejects a pre-release, another registry than the chart's, wrong credentials and a changed file", async () => {
    const { address, push } = await smallRelease("rejected");
    await assert.rejects(step(["push", `${TAG}-rc.1`, "rejected", address]), { code: 2, stderr: /not of the form/ });
    await assert.rejects(step(["push", TAG, "rejected", `${address}/other`]), {
      code: 2,
      stderr: /for another registry/,
    });
    await assert.rejects(push({ REGISTRY_PASSWORD: "" }), { code: 2, stderr: /set REGISTRY_USERNAME and/ });
    await assert.rejects(push({ REGISTRY_PASSWORD: "wrong" }), { code: 2, stderr: /cannot tell whether .* exists/ });

    await writeFile(files.file(`rejected/${CHART}`), "changed");
    await assert.rejects(push(), { stdout: /tgz: FAILED/ });
    assert.deepEqual(await published(address), {});
  });
});
