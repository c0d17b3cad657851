// For tsc, never run. Each marked line must be an error, since an unused mark is one.

import { type Handler, type Part, type TaskHandle, Worker, type WorkerTask } from "muster-agents";
import { type Client, taskType } from "muster-agents/client";
import type { TestServer } from "muster-agents/testing";
import * as v from "valibot";
import { z } from "zod";

type Same<A, B> = (<T>() => T extends A ? 1 : 2) extends <T>() => T extends B ? 1 : 2 ? true : false;
/** Unlike an assignment, it refuses `any`. */
declare function exactly<Wanted>(): <Found>(
  value: Found,
  ...differs: Same<Found, Wanted> extends true ? [] : [never]
) => void;
declare const client: Client, muster: TestServer, task: WorkerTask, worker: Worker, handle: TaskHandle;

const Order = z.object({ number: z.int(), euros: z.number().default(40) });
const refund = taskType("refund", { input: Order, output: z.object({ paid: z.string().transform(Number) }) });
const count = taskType("count", { input: v.array(v.string()), output: v.number() });
type Receipt = { paid: number };

// Handlers.
worker.task(refund, async (_, order) => ({ paid: order.euros.toFixed() }));
worker.task(count, { slots: 2 }, async function* (_, words) {
  exactly<string[]>()(words);
  yield { type: "reasoning", text: "Hm." };
  return words.length;
});
worker.task("inline", { input: Order, slots: 2 }, (_, order) => exactly<number>()(order.euros));
// @ts-expect-error: a wrong output
worker.task(refund, async () => ({ paid: 40 }));
// @ts-expect-error: a wrong output
worker.task("inline", { output: z.number() }, () => "7");
// @ts-expect-error: no field of the input
worker.task(refund, (_, order) => ({ paid: order.name }));

// Inputs and results.
exactly<Receipt>()(await (await client.submit(refund, { number: 7 }, { deadline_ms: 5 })).result());
exactly<Receipt>()(await (await client.task("id", refund).retry()).result());
exactly<number>()(await (await client.conversation("c").send(["a"], { target: count, if_busy: "reject" })).result());
exactly<number>()((await muster.runWithCrashes(count, ["a"], { user: "u" })).result);
exactly<Receipt>()(await task.call(refund, { number: 7 }, { id: "first" }));
exactly<number>()(await task.step("add", async (euros: number) => euros + 1, 1));
exactly<Date>()(await task.step({ name: "now", schema: z.coerce.date() }, () => new Date()));
for await (const end of task.map(count, [["a"]], { limit: 2 })) if (!end.error) exactly<number>()(end.output);
// @ts-expect-error: a wrong input
await client.submit(refund, { number: "7" });
// @ts-expect-error: no input
await client.submit(refund);
// @ts-expect-error: a wrong input
await client.conversation("c").send("text", { target: count });
// @ts-expect-error: a wrong input
await task.call(count, [7]);
// @ts-expect-error: a wrong input
task.map(refund, [{ euros: 1 }]);
// @ts-expect-error: a wrong input
await muster.run(count, 7);
// @ts-expect-error: a wrong argument
await task.step("add", (euros: number) => euros + 1, "1");

// Options.
// @ts-expect-error: misspelt
await client.submit("refund", {}, { deadlin_ms: 5 });
// @ts-expect-error: no number
await client.submit(refund, { number: 7 }, { deadline_ms: "5" });
// @ts-expect-error: misspelt
await client.conversation("c").send("text", { ifBusy: "reject" });
// @ts-expect-error: a child is no turn
await task.call("refund", {}, { conversation: "c" });
// @ts-expect-error: misspelt
task.map("refund", [], { limt: 2 });
// @ts-expect-error: misspelt
await handle.retry({ form: 1 });
// @ts-expect-error: misspelt
await muster.run("refund", {}, { answer: [true] });

// Parts.
await task.part({ type: "tool_call", id: "c", name: "pay", arguments: { euros: 1 } });
for await (const part of handle.parts()) {
  if (part.type === "restart") exactly<number>()(part.keep_seq);
  if (part.type === "file") await task.part(part);
  // @ts-expect-error: no such type
  if (part.type === "reasonin") break;
}
// @ts-expect-error: no such type
await task.part({ type: "reasonin", text: "Hm." });
// @ts-expect-error: no string
await task.part({ type: "text", text: 7 });
// @ts-expect-error: it lacks its media type
await task.part({ type: "file", url: "data:," });
// @ts-expect-error: misspelt
await task.part({ type: "text", text: "Hm.", parnet: "p" });
// @ts-expect-error: only the library writes it
await task.part({ type: "step" });

// Programs without schemas.
const untyped: Handler<{ words: string[] }> = ({ input }) => input.words.length;
new Worker().task("a", untyped).task<{ n: number }>("b", { slots: 2 }, ({ input }) => exactly<number>()(input.n));
worker.task("c", { slots: 2 }, async ({ input, part, call }) => {
  const widened = { type: "reasoning", text: "Hm." };
  const fields: Record<string, unknown> = {};
  await part(widened);
  await Promise.all((input.parts as Part[]).map((read) => part(read)));
  exactly<number>()(await call<number>("other", input.anything, fields));
  return (await (await client.submit("other", 7, { priority: widened.text, key: undefined })).result()).anything;
});
for await (const part of handle.parts()) exactly<string | undefined>()(part.text);
