// The manual's schedules, instructions, events and callbacks, as they are printed.

import assert from "node:assert/strict";
import path from "node:path";
import { test } from "node:test";
import { codeBlocks } from "../harness/manual.mjs";
import { binary } from "../harness/server.mjs";
import { Project, PYTHON } from "../libraries/lib/project.mjs";

const BEFORE = `import json
from urllib.request import Request, urlopen
from muster_agents import Worker
from muster_agents.testing import TestServer
kit, worker = TestServer(), Worker()
muster = kit.client
async def model(text): return text.upper()
indexed = []
@worker.task("index")
async def index(task): indexed.append(task.text)
def search(text): return f"all about {text}"
def ship(address): return f"Shipped to {address}."
def is_signed(raw, headers): return headers["x-signature"] == "right"
def start_render(text, url):
    for signature in ("wrong", "right"):
        urlopen(Request(url, json.dumps({"video_url": signature}).encode(), {"x-signature": signature}))`;

const AFTER = `kit.serve(worker)
kit.run("assistant", "tea", user="u42", conversation="main")
digest = kit.skip_to("digest", "u42").text
kit.skip(timedelta(days=3))
chat = [message["text"] for message in muster.conversation("main", "u42").history()]
assert indexed == ["doc-7"], indexed
[order] = muster.tasks(capability="checkout")
print(json.dumps([digest, chat, muster.task(order["id"]).result(), kit.run("video", "A cat").result]))`;

test("the guide to schedules sends a digest, a report and a reminder, and gets an event and a callback", async (t) => {
  const blocks = (await codeBlocks("docs/schedules.md")).map(({ code }) => code);
  const project = await Project.empty(t);
  const program = project.start([PYTHON, "-c", [BEFORE, ...blocks, AFTER].join("\n")], {
    MUSTER_BIN: path.resolve(binary()),
  });
  const [printed] = (await program.succeeds()).lines;
  assert.deepEqual(printed, [
    "SUMMARISE MY DAY",
    [
      "tea",
      "I will tell you when I know more.",
      "TELL THEM WHAT YOU HAVE FOUND: ALL ABOUT TEA",
      "REMIND THEM OF THE INVOICE",
    ],
    "Shipped to 1 Main Street.",
    "right",
  ]);
});
