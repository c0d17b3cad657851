// Where the three libraries of a checkout are, and how a program gets to import the TypeScript one.

import { cp, mkdir, symlink } from "node:fs/promises";
import path from "node:path";
import { fileURLToPath } from "node:url";
import { scratch } from "../harness/cli.mjs";
import { binary } from "../harness/server.mjs";

const TESTS = fileURLToPath(new URL("..", import.meta.url));

/** `rustExamples` is the folder in which cargo has built the Rust library's example `test_library`. */
export const librariesOf = (checkout, rustExamples = path.join(checkout, "target/debug/examples")) => ({
  python: path.join(checkout, "sdk/python/src"),
  typescript: path.join(checkout, "sdk/typescript"),
  rust: path.join(checkout, "sdk/rust/src"),
  rustWorker: path.join(rustExamples, "test_library"),
});

export const todaysLibraries = () =>
  librariesOf(path.dirname(TESTS), process.env.TEST_RUST_AGENTS ?? path.join(path.dirname(binary()), "examples"));

/** A scratch folder with copies of `files` from tests/, whose `muster-agents` is the TypeScript library in `library`. */
export async function projectWith(library, files) {
  const project = await scratch();
  await mkdir(project.file("node_modules"));
  await symlink(library, project.file("node_modules/muster-agents"));
  for (const file of files) await cp(path.join(TESTS, file), project.file(file));
  return project;
}

/** Copies what runs of a built TypeScript library into an archive's folder. */
export async function keepLibrary(library, into) {
  const filter = (file) => !file.endsWith(".d.ts");
  for (const part of ["package.json", "dist"])
    await cp(path.join(library, part), path.join(into, part), { recursive: true, filter });
}

/** Makes a kept library runnable, with today's dependencies. */
export const installLibrary = (folder) =>
  symlink(path.join(todaysLibraries().typescript, "node_modules"), path.join(folder, "node_modules"));
