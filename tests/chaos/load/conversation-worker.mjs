// A process that answers turns with "abc", and on the way asks, delegates and sleeps as their options say.

import { sleep } from "../../harness/server.mjs";
import { note, push, say, serve } from "./pool-member.mjs";

const isOpen = ({ status }) => ["pending", "in_progress"].includes(status);

await serve(async (claim) => {
  const {
    id,
    capability,
    input: { options },
  } = claim.task;
  const history = await push("task.history", { task_id: id, limit: 4 });
  if (!history) return undefined;
  const own = history.turns.pop();
  if (history.turns.some(isOpen)) note({ overlaps: id });
  const write = (key, chunk = { content: key }) => say("stream_chunk", claim, { ...chunk, idempotency_key: key });

  if (!claim.checkpoint) {
    await write("a");
    await write("call", { part: { type: "tool_call", id: "c", name: "pay", arguments: "{}" } });
    await write("step", { part: { type: "step" }, checkpoint: "called" });
  }
  if (options.asks && !own.parts.some(({ question }) => question === "q")) {
    const questions = [{ id: "q", kind: "approval", call: "c" }];
    if (options.asks === "release") return say("release", claim, { questions });
    await say("renew", claim, { questions });
    await sleep(options.ms);
    return say("release", claim);
  }
  if (options.child) {
    const child = await push("task.create", {
      capability,
      parent_task_id: id,
      input: { options: options.child },
      tries_max: 20,
      idempotency_key: "child",
    });
    if (!child) return undefined;
    if (isOpen(child)) return say("release", claim, { tasks: [child.id] });
  }
  if (options.sleeps && claim.checkpoint?.state !== "slept")
    return say("release", claim, { sleep_ms: options.ms, checkpoint: "slept" });
  await write("result", { part: { type: "tool_result", call: "c", output: "paid" } });
  await write("b");
  await sleep(options.ms);
  await write("c");
  return say("complete", claim);
});
