// The worker behind both pages. A message's text names what it does.

import { STEP } from "../../harness/conversations.mjs";
import { scriptedWorker } from "../../protocol-endpoints/lib/worker.mjs";

const goingOn = (held) => new Promise((goOn) => held.push(goOn));
const callOf = (task, name) => ({ type: "tool_call", id: `call-${task.id}`, name, arguments: "{}", done: true });

const SCRIPTS = {
  async count({ write, held }) {
    await write("one ", "two ");
    await goingOn(held);
    await write("three");
  },
  /** Its first attempt waits to be killed. */
  async crash({ write, held, task, attempt }) {
    const call = callOf(task, "search");
    if (attempt === 1) await write("Searching.", call, { type: "tool_result", call: call.id, output: "found" }, STEP);
    await write(attempt === 1 ? "lost words" : "whole ");
    await goingOn(held);
    await write("answer");
  },
  async refund({ write, end, task, answer }) {
    const call = callOf(task, "refund");
    if (answer) return write({ type: "tool_result", call: call.id, output: "paid" }, STEP, `Approved: ${answer.value}`);
    await write("Let me ask.", call);
    return end("release", { questions: [{ id: "ok", kind: "approval", call: call.id, prompt: "Pay 10 EUR?" }] });
  },
  report: ({ write }) =>
    write("Here.", { type: "file", url: "data:text/plain;base64,NDI=", media_type: "text/plain", name: "a.txt" }),
  chart: ({ write }) => write({ type: "data", name: "chart", data: 7 }),
  /** Calls the page's first tool. */
  async where({ write, end, held, task, answer }) {
    if (answer) return goingOn(held).then(() => write(`You are in ${answer.value.replaceAll('"', "")}.`));
    const call = callOf(task, task.input.options["ag-ui"].tools[0].name);
    await write(call);
    return end("release", { questions: [{ id: "run", kind: "tool", call: call.id }] });
  },
  /** Calls the page's tool as a relayed AG-UI server does, in a message with its own id. */
  async relayed(turn) {
    const extra = { "ag-ui": { parentMessageId: "upstream" } };
    return SCRIPTS.where({ ...turn, write: (part) => turn.write(part.type ? { ...part, extra } : part) });
  },
  /** Calls the page's tool, and waits in the middle of the arguments. */
  async slowly(turn) {
    const write = async (part) => {
      if (!part.type) return turn.write(part);
      await turn.write({ ...part, arguments: "{", done: false });
      await goingOn(turn.held);
      return turn.write({ ...part, arguments: "}" });
    };
    return SCRIPTS.where({ ...turn, write });
  },
  /** Calls the page's tool, and asks for an approval at the same time. */
  async both({ write, end, task, answer }) {
    const [locate, refund] = [{ ...callOf(task, "locate"), id: "locate" }, callOf(task, "refund")];
    if (answer) return write({ type: "tool_result", call: refund.id, output: "paid" }, STEP, "Done.");
    await write(locate, refund);
    const approval = { id: "ok", kind: "approval", call: refund.id, prompt: "Pay 10 EUR?" };
    return end("release", { questions: [{ id: "run", kind: "tool", call: locate.id }, approval] });
  },
};

/** Any other message is answered with its attempt among equal ones, and all that the user has said in its branch. */
export function startWorker(fleet, agent) {
  const counts = new Map();
  async function echo({ write, task }) {
    const turns = await fleet.ok(agent, `GET /${task.id}/history`);
    const said = turns.flatMap(({ message }) => message.parts.map(({ text, name }) => text ?? name)).join(", ");
    const key = task.external_client + said;
    counts.set(key, (counts.get(key) ?? 0) + 1);
    await write(`Answer ${counts.get(key)} to ${said}`);
  }
  const choose = ({ input }) => (input.text in SCRIPTS ? input.text : "echo");
  return scriptedWorker(fleet, { agent, scripts: { ...SCRIPTS, echo }, choose });
}
