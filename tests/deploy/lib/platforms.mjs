// Executables and packages of platforms that cannot be built here, with only the parts that scripts/package reads.

import { mkdir, readFile, writeFile } from "node:fs/promises";
import path from "node:path";
import { root, run } from "./files.mjs";

export const VERSION = /^version = "(.*)"$/m.exec(await readFile(path.join(root, "Cargo.toml"), "utf8"))[1];

export const ELF_MACHINE = { x86_64: 62, aarch64: 183, riscv: 243 };
export const MACH_O_CPU = { x86_64: 0x01000007, arm64: 0x0100000c };

/** Little-endian numbers of 32 bits. A field of 64 bits takes two, and two fields of 16 bits take one. */
const words = (...values) => Buffer.from(Uint32Array.from(values).buffer);

/** An ELF file that needs these symbol versions of one library. */
export function elf(machine, versions, library = "libc.so.6") {
  const strings = Buffer.from(["", library, ...versions, ""].join("\0"));
  const dynamic = words(1, 0, strings.indexOf(library), 0);
  const needs = Buffer.concat([
    words(1 | (versions.length << 16), strings.indexOf(library), 16, 0),
    ...versions.map((name, i) => words(0, 0, strings.indexOf(`${name}\0`), i + 1 < versions.length ? 16 : 0)),
  ]);
  let end = 64 + 4 * 64;
  function section(type, { length }, link, info) {
    end += length;
    return words(0, type, 0, 0, 0, 0, end - length, 0, length, 0, link, info, 0, 0, 0, 0);
  }
  return Buffer.concat([
    Buffer.from("\x7fELF\x02\x01\x01".padEnd(16, "\0")),
    words(3 | (machine << 16), 1, 0, 0, 0, 0, 64, 0, 0, 64, 64 << 16, 4),
    Buffer.alloc(64),
    section(3, strings, 0, 0),
    section(6, dynamic, 1, 0),
    section(0x6ffffffe, needs, 1, 1),
    strings,
    dynamic,
    needs,
  ]);
}

/** A Mach-O file for this macOS and later ones. Before 10.14, linkers state the version in another command. */
export function machO(cpu, [major, minor], library = "/usr/lib/libSystem.B.dylib") {
  const [version, sdk] = [(major << 16) | (minor << 8), 15 << 16];
  const commands = Buffer.concat([
    words(0x0c, 24 + 64, 24, 0, 0, 0),
    Buffer.from(library.padEnd(64, "\0")),
    major === 10 && minor < 14 ? words(0x24, 16, version, sdk) : words(0x32, 24, 1, version, sdk, 0),
  ]);
  return Buffer.concat([words(0xfeedfacf, cpu, 0, 2, 2, commands.length, 0, 0), commands]);
}

/** Writes into `folder` what the format `npx` makes of a binary. `fields` are the platform's, for package.json. */
export async function npmPackage(folder, binary, fields) {
  await mkdir(path.join(folder, "package/bin"), { recursive: true });
  const manifest = { name: "muster-server", version: VERSION, bin: { muster: "bin/muster" }, ...fields };
  await writeFile(path.join(folder, "package/package.json"), JSON.stringify(manifest));
  await writeFile(path.join(folder, "package/bin/muster"), binary, { mode: 0o755 });
  const script = `
    touch package/{README.md,LICENSE,THIRD-PARTY-NOTICES.txt}
    tar -czf muster-server-${VERSION}.tgz --remove-files package`;
  await run("bash", ["-ec", script], { cwd: folder });
}

/** The lists from which an SBOM is made. Each image has its own crate, so that a test can tell the SBOMs apart. */
export function packageLists(architecture) {
  return {
    "usr/share/doc/muster/Cargo.lock": `[[package]]\nname = "only-on-${architecture}"\nversion = "1.0.0"\n`,
    "var/lib/dpkg/status.d/libc6": "Package: libc6\nStatus: install ok installed\nVersion: 2.36-9\n",
    "etc/os-release": "ID=debian\nVERSION_ID=12\n",
  };
}

/** Writes into `folder` an image with only `contents`, for a processor as OCI names it. */
export async function image(folder, architecture, contents = packageLists(architecture)) {
  for (const [name, content] of Object.entries(contents)) {
    const file = path.join(folder, "layer", name);
    await mkdir(path.dirname(file), { recursive: true });
    await writeFile(file, content);
  }

  const name = `localhost/muster:${VERSION}`;
  const script = `
    umoci init --layout image
    umoci new --image image:${name}
    tar -cf layer.tar -C layer .
    umoci raw add-layer --image image:${name} layer.tar
    umoci config --image image:${name} --architecture ${architecture}
    (cd image; tar -cf ../muster-${VERSION}-linux-${architecture}.oci.tar *)
    rm -r image layer layer.tar`;
  await run("bash", ["-ec", script], { cwd: folder });
}
