// That the lists of exports have what a user can name, wherever its source is, and nothing private.

import assert from "node:assert/strict";
import { mkdir, writeFile } from "node:fs/promises";
import path from "node:path";
import { after, before, test } from "node:test";
import { scratch } from "../harness/cli.mjs";
import { exportsOf } from "./exports/index.mjs";
import { librariesOf } from "./libraries.mjs";

const PYTHON = "sdk/python/src/muster_agents";
const RUST = "sdk/rust/src";

/** A made-up checkout. */
const SOURCES = {
  [`${PYTHON}/__init__.py`]: `from ._worker.task import Task, helper
__all__ = ["Task"]`,
  [`${PYTHON}/_fields.py`]: `class Attempt: ...
class Fields:
    def __init__(self, attempt: Attempt):
        self.id, self._secret = 1, 2`,
  [`${PYTHON}/_worker/__init__.py`]: "",
  [`${PYTHON}/_worker/task.py`]: `from .._fields import Fields
class Task(Fields):
    async def ask(self, prompt, /, *, timeout=None): ...
    def _park(self): ...
def helper(): ...`,
  [`${PYTHON}/adapter.py`]: `import json
def run(task): ...
def _convert(): ...`,
  [`${PYTHON}/kit/__init__.py`]: "def start(): ...",
  [`${PYTHON}/kit/_node.py`]: "def find(): ...",

  "sdk/typescript/package.json": JSON.stringify({
    type: "module",
    exports: { ".": { types: "./dist/index.d.ts" }, "./client": { types: "./dist/client.d.ts" } },
  }),
  "sdk/typescript/dist/index.d.ts": 'export { Inner as Agent } from "./hosted/agent.js";',
  "sdk/typescript/dist/client.d.ts": "export interface Options { url: string }",
  "sdk/typescript/dist/hosted/agent.d.ts": `export declare class Inner extends Error {
  static options: object;
  private secret;
  setState(): void;
}
export declare function helper(): void;`,

  [`${RUST}/lib.rs`]: `mod hosted;
#[doc(hidden)]
pub mod settings;
pub mod worker;
pub use bytes::Bytes;
pub use crate::hosted::{
    retry::retry,
    task::{Kind as Source, Task},
};`,
  [`${RUST}/settings.rs`]: "pub fn url() {}",
  [`${RUST}/hosted/mod.rs`]: "pub(crate) mod retry;\npub(crate) mod task;",
  [`${RUST}/hosted/retry.rs`]: `use super::task::Task;
pub async fn retry() {}
impl Task {
    pub async fn again(&self) {}
    pub(crate) fn secret(&self) {}
}`,
  [`${RUST}/hosted/task.rs`]: `pub struct Task {
    pub id: String,
    link: Link,
}
pub enum Kind {
    Server,
}
pub struct Link;`,
  [`${RUST}/worker.rs`]: `pub struct Task(Attempt);
impl Task {
    pub fn step(&self) {}
}`,
};

let checkout, lists;
before(async () => {
  checkout = await scratch();
  for (const [name, source] of Object.entries(SOURCES)) {
    await mkdir(path.dirname(checkout.file(name)), { recursive: true });
    await writeFile(checkout.file(name), `${source}\n`);
  }
  lists = exportsOf(librariesOf(checkout.folder));
});
after(() => checkout.remove());

const namesIn = (file) => lists[file].trim().split("\n");

test("Python's list has public modules, inherited members, and parameters that can be named", () => {
  assert.deepEqual(namesIn("python.txt"), [
    "Task",
    "Task.__init__",
    "Task.ask",
    "Task.ask(timeout)",
    "Task.id",
    "adapter.run",
    "adapter.run(task)",
    "kit.start",
  ]);
});

test("TypeScript's list has every entry point, and the public members of classes and interfaces", () => {
  assert.deepEqual(namesIn("typescript.txt"), [
    "./client Options",
    "./client Options.url",
    "Agent",
    "Agent.options",
    "Agent.setState",
  ]);
});

test("Rust's list follows re-exports, and keeps two types of one name apart", () => {
  assert.deepEqual(namesIn("rust.txt"), [
    "Bytes",
    "Source",
    "Source::Server",
    "Task",
    "Task::again",
    "Task::id",
    "retry",
    "worker",
    "worker::Task",
    "worker::Task::step",
  ]);
});
