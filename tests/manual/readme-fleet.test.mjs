// The README's two handlers, each in a worker of another owner.

import { test } from "node:test";
import { GuideReader, START_NODE } from "../harness/guides.mjs";
import { codeBlocks } from "../harness/manual.mjs";

const asProgram = (handler) => `from muster_agents import Worker
worker = Worker(strict=True)
${handler}
worker.run()
`;

const SESSION = `$ ${START_NODE}
…Console:…
$ muster init writer --owner studio --open-to everybody
…
$ muster init planner --owner publisher --balance 20
…
$ muster init editor --owner publisher
…
$ (cd writer && exec python main.py) &
…Serving…
$ (cd planner && exec python main.py) &
…Serving…
$ (cd editor && python order.py)
All about bees
Paid 3.
$ muster money balances
… planner 17 0 agent …
`;

const ORDER = `from muster_agents import Client
task = Client().submit("plan", "bees")
print("".join(task.text_stream()))
print(task.result())
`;

test("the README's planner buys an article from its writer", async (t) => {
  const [writer, planner] = await codeBlocks("README.md", "A fleet in a dozen lines");
  const reader = await GuideReader.open(t, { hasNode: false });
  await reader.save("writer/main.py", asProgram(writer.code));
  await reader.save("planner/main.py", asProgram(planner.code));
  await reader.save("editor/order.py", ORDER);
  await reader.follow(SESSION);
});
