// The SDK's own messages from one turn to the next.

import type { ModelMessage, ToolContent } from "ai";
import { Attachments } from "../client/attachments.js";
import { NO_ANSWER } from "../client/exchanges.js";
import type { History } from "../client/history.js";
import type { FilePart } from "../client/parts.js";
import type { Attempt } from "../worker/attempt.js";
import { attempts, readHistory, type WorkerTask } from "../worker/task.js";
import { transfersOf } from "../worker/uploads.js";
import { flattened } from "./calls.js";
import { bytesAsBase64, withUrl } from "./files.js";
import { withFiles, withNotes } from "./kept-files.js";

type Item = Exclude<ModelMessage["content"], string>[number];

interface State {
  /** The last turn that the messages cover. */
  upto: string;
  messages: ModelMessage[];
  /** The stored files whose notes are in the messages. */
  files?: FilePart[];
}

interface Read {
  said: ModelMessage[];
  /** Gives `said`, with what was added to it, to the next turn. */
  keep: () => void;
}

const itemsOf = ({ content }: ModelMessage): Item[] => (typeof content === "string" ? [] : content);

const mapItems = (message: ModelMessage, change: (item: Item) => Item): ModelMessage =>
  typeof message.content === "string"
    ? message
    : ({ ...message, content: itemsOf(message).map(change) } as ModelMessage);

const callIdsIn = (messages: ModelMessage[]): string[] =>
  messages.flatMap(itemsOf).flatMap((item) => (item.type === "tool-call" ? item.toolCallId : []));

/** What is kept under the name, and then the input, or else what the conversation has had since. */
export async function readMessages(
  task: WorkerTask<unknown>,
  name: string | null,
  input: string | ModelMessage[] | undefined,
): Promise<Read> {
  const attempt = attempts.get(task.signal) as Attempt;
  const attachments = new Attachments(transfersOf(attempt));
  const { upto, messages = [], files = [] } = name === null ? {} : await task.state<State>(name);
  const kept = messages.map((message) => mapItems(message, withUrl));
  const given = typeof input === "string" ? [{ role: "user", content: input } as const] : input;
  // First, since the budget goes to the newest files.
  const later = given ?? withOtherIds(messagesOf(await readHistory(attempt, { after: upto }, attachments)), kept);
  const said = [...(await withFiles(attachments, kept, files)), ...later];
  function keep(): void {
    if (name === null) return;
    const state: State = { upto: task.id, ...withNotes(attachments, withResults(said), files) };
    task.keep(flattened(JSON.parse(JSON.stringify(state, bytesAsBase64))), name);
  }
  return { said, keep };
}

/** Joined with a message that a guardrail has refused, this turn's would be refused too, and so would all later ones. */
function messagesOf(history: History): ModelMessage[] {
  if (history.at(-2)?.suspect) {
    const earlier = (history.slice(0, -1) as History).aiSdk() as ModelMessage[];
    if (earlier.at(-1)?.role === "user")
      history.splice(-1, 0, { role: "assistant", text: NO_ANSWER, parts: [{ type: "text", text: NO_ANSWER }] });
  }
  return history.aiSdk() as ModelMessage[];
}

/** A history's ids are unique only within that history. */
function withOtherIds(later: ModelMessage[], kept: ModelMessage[]): ModelMessage[] {
  const [keptIds, laterIds] = [new Set(callIdsIn(kept)), new Set(callIdsIn(later))];
  const replacements = new Map<string, string>();
  let number = 0;
  for (const id of [...laterIds].filter((id) => keptIds.has(id))) {
    let other = id;
    while (keptIds.has(other) || laterIds.has(other)) other = `call${`${number++}`.padStart(5, "0")}`;
    replacements.set(id, other);
  }
  const replace = (item: Item): Item =>
    "toolCallId" in item ? { ...item, toolCallId: replacements.get(item.toolCallId) ?? item.toolCallId } : item;
  return later.map((message) => mapItems(message, replace));
}

function withResults(said: ModelMessage[]): ModelMessage[] {
  const missing = missingResults(said.slice(said.findLastIndex(({ role }) => role === "assistant")));
  return missing.length > 0 ? [...said, { role: "tool", content: missing }] : said;
}

/** A response that was cut short may have calls that never ran. With those, the SDK would refuse every later turn. */
function missingResults(messages: ModelMessage[]): ToolContent {
  const items = messages.flatMap(itemsOf);
  const ended = new Set(items.map((item) => item.type === "tool-result" && item.toolCallId));
  return items.flatMap((item): ToolContent => {
    if (item.type !== "tool-call" || item.providerExecuted || ended.has(item.toolCallId)) return [];
    const output = { type: "error-text", value: "[No result]" } as const;
    return [{ type: "tool-result", toolCallId: item.toolCallId, toolName: item.toolName, output }];
  });
}
