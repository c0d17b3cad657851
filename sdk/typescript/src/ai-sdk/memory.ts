// Saves the AI SDK's messages at the end of a turn, and loads them in the next turn. A turn is the task that answers
// one message of a conversation.

import type { ModelMessage, ToolContent } from "ai";
import { NO_ANSWER } from "../client/history/normalization.js";
import type { History } from "../client/history/history.js";
import { pathOf } from "../client/http/api.js";
import type { FilePart } from "../client/tasks/parts.js";
import { type Attempt, logToTask } from "../worker/attempt/attempt.js";
import { failIfNew } from "../worker/attempt/new-mistakes.js";
import { libraryFatal } from "../worker/errors.js";
import { attachmentsOf, attempts, readHistory, type WorkerTask } from "../worker/task.js";
import { limitDepth } from "./calls.js";
import { bytesAsBase64, withUrl } from "./files.js";
import { withFiles, withPlaceholders } from "./file-placeholders.js";
import { withoutRefused } from "./refused-messages.js";

type Item = Exclude<ModelMessage["content"], string>[number];

interface SavedMemory {
  /** The last turn that the messages cover. */
  upto: string;
  messages: ModelMessage[];
  /** The stored files whose placeholders are in the messages. */
  files?: FilePart[];
}

interface LoadedMessages {
  messages: ModelMessage[];
  /** Saves `messages`, including any that were added meanwhile, for the next turn. */
  save: () => void;
}

const itemsOf = ({ content }: ModelMessage): Item[] => (typeof content === "string" ? [] : content);

const mapItems = (message: ModelMessage, change: (item: Item) => Item): ModelMessage =>
  typeof message.content === "string"
    ? message
    : ({ ...message, content: itemsOf(message).map(change) } as ModelMessage);

const callIdsIn = (messages: ModelMessage[]): string[] =>
  messages.flatMap(itemsOf).flatMap((item) => (item.type === "tool-call" ? item.toolCallId : []));

/** The memory names of the runs that have not ended. */
const namesInUse = new WeakMap<Attempt, Set<string>>();

/** Runs `work`, which saves the memory `name`. Fails the task first if that would overwrite another run's messages. */
export async function usingMemory<Result>(
  attempt: Attempt,
  name: string | null,
  hasOwnInput: boolean,
  work: () => Promise<Result>,
): Promise<Result> {
  if (name === null || attempt.conversation === null) return work();

  const names = namesInUse.get(attempt) ?? new Set<string>();
  namesInUse.set(attempt, names);
  // Only a run with its own input continues from what an earlier run of this turn has saved.
  if (names.has(name) || (!hasOwnInput && attempt.states.has(name))) {
    const message =
      `two calls to run() in one turn would overwrite each other's memory '${name}'. Pass a different \`memory\` ` +
      "name to each call, or pass `memory: null`";
    failIfNew(attempt, libraryFatal(message));
  }

  names.add(name);
  try {
    return await work();
  } finally {
    names.delete(name);
  }
}

/**
 * Returns the messages that were saved under `name`, followed by `input`. If there is no `input`, the saved messages
 * are followed by the messages of all turns since they were saved.
 */
export async function readMessages(
  task: WorkerTask<unknown>,
  name: string | null,
  input: string | ModelMessage[] | undefined,
): Promise<LoadedMessages> {
  const attempt = attempts.get(task.signal) as Attempt;
  const attachments = attachmentsOf(attempt);
  // A run with its own input continues where an earlier run of this turn has ended. A run that reads the conversation
  // cannot do that, because the earlier run has answered the message already.
  const mayContinue = name !== null && input !== undefined && task.conversation !== null;
  const continued = mayContinue ? (attempt.states.get(name) as SavedMemory | undefined) : undefined;
  const saved: Partial<SavedMemory> = name === null ? {} : (continued ?? (await task.state<SavedMemory>(name)));
  const { upto, messages = [], files = [] } = saved;
  const savedMessages = messages.map((message) => mapItems(message, withUrl));
  const inputMessages = typeof input === "string" ? [{ role: "user", content: input } as const] : input;

  if (name !== null && upto === undefined) await logMissingMemory(attempt, name);

  // Load the newer messages before the files of the saved messages. All files share one size limit, and the newest
  // files should get the space first.
  const later =
    inputMessages ??
    withUniqueCallIds(
      messagesOf(await readHistory(attempt, { after: upto }, attachments, (turns) => withoutRefused(attempt, turns))),
      savedMessages,
    );
  const earlier = await withFiles(attachments, savedMessages, files, () => attempt.warn("history_shortened"));
  const allMessages = [...earlier, ...later];

  function save(): void {
    // Only a conversation has a next turn that could read the state.
    if (name === null || task.conversation === null) return;
    const state: SavedMemory = { upto: task.id, ...withPlaceholders(attachments, withResults(allMessages), files) };
    task.keep(limitDepth(JSON.parse(JSON.stringify(state, bytesAsBase64))), name);
  }

  return { messages: allMessages, save };
}

/** The server does not list a conversation's memories, so the line cannot name the unused one. */
async function logMissingMemory(attempt: Attempt, name: string): Promise<void> {
  if (attempt.conversation === null) return;
  const turns = await attempt.api.turns(`${pathOf("tasks", attempt.task.id)}/history?files=reference`);
  if (!turns.slice(0, -1).some(({ status }) => status === "completed")) return;

  const text =
    `No earlier turn has saved the memory '${name}'. If you have renamed the agent, its old memory is unused. To ` +
    "keep using it, pass its name to run() as `memory`.";
  logToTask("warning", () => text);
}

/**
 * Converts a history to the AI SDK's messages.
 *
 * Consecutive user messages are normally merged into one. That is a problem if a guardrail has rejected one of them,
 * because the guardrail would then reject the merged message too, in this turn and all later turns. To keep the
 * messages apart, a placeholder answer is inserted after a message that may have been rejected.
 */
function messagesOf(history: History): ModelMessage[] {
  // `suspect` marks a user message that a guardrail may have rejected.
  if (history.at(-2)?.suspect) {
    const earlier = (history.slice(0, -1) as History).aiSdk() as ModelMessage[];
    if (earlier.at(-1)?.role === "user") {
      history.splice(-1, 0, { role: "assistant", text: NO_ANSWER, parts: [{ type: "text", text: NO_ANSWER }] });
    }
  }
  return history.aiSdk() as ModelMessage[];
}

/**
 * Renames the tool call ids in `later` that also occur in `savedMessages`. Ids can collide because they are only unique
 * within one history, and the two lists come from different histories.
 */
function withUniqueCallIds(later: ModelMessage[], savedMessages: ModelMessage[]): ModelMessage[] {
  const savedIds = new Set(callIdsIn(savedMessages));
  const laterIds = new Set(callIdsIn(later));
  const replacements = new Map<string, string>();
  let number = 0;

  for (const id of [...laterIds].filter((id) => savedIds.has(id))) {
    let other = id;
    while (savedIds.has(other) || laterIds.has(other)) {
      other = `call${`${number}`.padStart(5, "0")}`;
      number += 1;
    }
    replacements.set(id, other);
  }

  const replace = (item: Item): Item =>
    "toolCallId" in item ? { ...item, toolCallId: replacements.get(item.toolCallId) ?? item.toolCallId } : item;
  return later.map((message) => mapItems(message, replace));
}

function withResults(allMessages: ModelMessage[]): ModelMessage[] {
  const missing = missingResults(allMessages.slice(allMessages.findLastIndex(({ role }) => role === "assistant")));
  return missing.length > 0 ? [...allMessages, { role: "tool", content: missing }] : allMessages;
}

/**
 * Returns placeholder results for the tool calls that never ran, which happens if a response is truncated. The AI SDK
 * rejects messages in which a call has no result, so every later turn would fail.
 */
function missingResults(messages: ModelMessage[]): ToolContent {
  const items = messages.flatMap(itemsOf);
  const ended = new Set(items.map((item) => item.type === "tool-result" && item.toolCallId));
  return items.flatMap((item): ToolContent => {
    if (item.type !== "tool-call" || item.providerExecuted || ended.has(item.toolCallId)) return [];
    const output = { type: "error-text", value: "[No result]" } as const;
    return [{ type: "tool-result", toolCallId: item.toolCallId, toolName: item.toolName, output }];
  });
}
