// A rolling summary in place of the older messages of a long conversation.

import type { LanguageModel, ModelMessage, UserModelMessage } from "ai";
import { warnOfUnknown } from "../client/options.js";
import { Fatal } from "../worker/errors.js";

const AFTER_TURNS = 12;
const KEEP_TURNS = 3;
const PROMPT = "Summarise the conversation so far, with any earlier summary. Keep names, numbers and promises.";

/** When and how `run` summarises a conversation. Each message of the user begins a turn. */
export interface SummaryOptions {
  /** It summarises when there are more turns than this. Default: 12. */
  afterTurns?: number;
  /** How many of the newest turns stay as they are, the current one included. Default: 3. With 1, guardrails see the summary. */
  keepTurns?: number;
  /** The model that writes the summary. Default: the agent's, unless that has `prepareCall` or `prepareStep`. */
  model?: LanguageModel;
  /** What the model is asked after the older messages. */
  prompt?: string;
}

/** @internal */
export type Summary = Required<Omit<SummaryOptions, "model">> & { model: LanguageModel | undefined };

/** @internal */
export function checkedSummary(given: SummaryOptions | true, hasMemory: boolean): Summary {
  // Without a memory, each turn would pay for a summary of the whole conversation.
  if (!hasMemory)
    throw new Fatal(
      "a summary needs a memory: run() has none in a step or with memory: null, and with a prompt or messages only if you name one",
    );
  const options = given === true ? {} : given;
  warnOfUnknown("a summary", options, ["afterTurns", "keepTurns", "model", "prompt"]);
  const { afterTurns = AFTER_TURNS, keepTurns = Math.min(KEEP_TURNS, afterTurns), model, prompt = PROMPT } = options;
  if (![afterTurns, keepTurns].every(Number.isInteger) || keepTurns < 1 || keepTurns > afterTurns)
    throw new Fatal("a summary's keepTurns and afterTurns must be whole numbers, with 1 <= keepTurns <= afterTurns");
  return { afterTurns, keepTurns, model, prompt };
}

/**
 * Shortens `said` in place. If `write` gives no summary, all messages stay.
 * @internal
 */
export async function summarise(
  said: ModelMessage[],
  { afterTurns, keepTurns, prompt }: Summary,
  write: (messages: ModelMessage[]) => Promise<string | undefined>,
): Promise<void> {
  const turns = said.flatMap(({ role }, index) => (role === "user" ? index : []));
  if (turns.length <= afterTurns) return;
  // A cut before a user's message never parts a call from its result.
  const cut = turns.at(-keepTurns) as number;
  const older = said.slice(0, cut);
  const summary = await write([...older, { role: "user", content: prompt }]);
  if (!summary) return;
  // As a message of its own it would keep the roles from alternating, and as a system message give users' words authority.
  const first = said[cut] as UserModelMessage;
  const parts = typeof first.content === "string" ? [{ type: "text", text: first.content } as const] : first.content;
  const note = { type: "text", text: `[A summary of the conversation before this message: ${summary}]\n\n` } as const;
  said.splice(0, cut + 1, ...older.filter(({ role }) => role === "system"), { ...first, content: [note, ...parts] });
}
