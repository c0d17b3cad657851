// A worker that does what a message's text names.

import { STEP } from "../../harness/conversations.mjs";
import { until } from "../../harness/server.mjs";

const SCRIPTS = {
  async hold({ write, held }) {
    await write("first ");
    await new Promise((goOn) => held.push(goOn));
    await write("second");
  },
  async crash({ write, end, attempt }) {
    if (attempt > 1) return write("again");
    await write("kept ", STEP, { type: "reasoning", text: "Hm." }, "lost ");
    return end("fail", { error: "Lost.", retry: true, retry_in_ms: 0 });
  },
  async approve({ write, end, answer, call }) {
    if (answer)
      return write(
        { type: "tool_result", call: call.id, ...(answer.value ? { output: "paid" } : { denied: true }) },
        STEP,
        `got ${answer.value}`,
      );
    await write(call);
    return end("release", { questions: [{ id: "ok", kind: "approval", call: call.id, prompt: "Pay?" }] });
  },
  async tool({ write, end, answer, call }) {
    if (answer) return write(`got ${answer.value}`);
    await write(call);
    return end("release", { questions: [{ id: "run", kind: "tool", call: call.id }] });
  },
  ask: ({ write, end, answer }) =>
    answer
      ? write(`got ${answer.value}`)
      : end("release", { questions: [{ id: "city", kind: "input", prompt: "Which city?" }] }),
  async inside({ write, end, answer, call }) {
    if (answer) return write({ type: "tool_result", call: call.id, output: "paid" }, STEP, `got ${answer.value}`);
    await write(call);
    return end("release", { questions: [{ id: "city", kind: "input" }] });
  },
  terse: ({ write, end, call }) =>
    write(call).then(() => end("release", { questions: [{ id: "ok", kind: "approval", call: call.id }] })),
  staff: ({ write, end, answer }) =>
    answer ? write("granted") : end("release", { questions: [{ id: "ok", kind: "approval", to: "owner" }] }),
  seller: ({ write, end, answer }) =>
    answer ? write("granted") : end("release", { questions: [{ id: "ok", kind: "approval", to: "provider" }] }),
  result: ({ write, call }) => write(call, { type: "tool_result", call: call.id, output: "paid" }),
  fail: ({ end }) => end("fail", { error: "It broke.", retry: false }),
};

/** Gives `claims`, and `goOn(count)`, which lets so many tasks of "hold" finish. */
export async function scriptedWorker(
  fleet,
  { scripts = SCRIPTS, choose = ({ input }) => input.text, ...options } = {},
) {
  const [held, claims] = [[], []];
  const does = async (claim, line) => {
    const { task, attempt } = claim;
    claims.push(claim);
    const turns = (await fleet.ask(line.agent, `GET /${task.id}/history`)).data ?? [];
    const write = async (...outputs) => {
      for (const output of outputs)
        await line.say("stream_chunk", claim, typeof output === "string" ? { content: output } : { part: output });
    };
    const end = (event, more) => line.say(event, claim, more);
    const answer = turns.at(-1)?.parts.findLast(({ type }) => type === "answer");
    const call = { type: "tool_call", id: `pay-${task.id}`, name: "pay", arguments: '{"eur":10}', done: true };
    const echo = () => write(`${turns.length + (turns[0]?.context?.length ?? 0)}: ${task.input.text}`);
    const ended = await (scripts[choose(task)] ?? echo)({ task, attempt, write, end, answer, call, held });
    if (!ended) await end("complete");
  };
  const { agent } = await fleet.worker({ slots: 50, keeps: false, does, ...options });
  const holds = (count = 1) => until(`${count} tasks are held`, () => held.length >= count);
  return { agent, claims, holds, goOn: (count) => holds(count).then(() => held.splice(0).forEach((goOn) => goOn())) };
}
