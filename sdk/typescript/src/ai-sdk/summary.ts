// Replaces the older messages of a long conversation with a rolling summary.

import type { LanguageModel, ModelMessage, UserModelMessage } from "ai";
import type { Attempt } from "../worker/attempt/attempt.js";
import { checkOptions } from "../worker/attempt/new-mistakes.js";
import { libraryFatal } from "../worker/errors.js";

const AFTER_TURNS = 12;
const KEEP_TURNS = 3;
const PROMPT = "Summarise the conversation so far, with any earlier summary. Keep names, numbers and promises.";

/** Controls when and how `run` summarises a conversation. Each user message counts as one turn. */
export interface SummaryOptions {
  /** The conversation is summarised when it has more than this number of turns. The default is 12. */
  afterTurns?: number;
  /**
   * The number of recent turns to keep unsummarised, including the current turn. The default is 3.
   *
   * The library inserts the summary at the start of the first user message that was not summarised. With
   * `keepTurns: 1`, that is the user's current message. If a moderation filter checks that message, the filter sees the
   * summary too.
   */
  keepTurns?: number;
  /**
   * The model that writes the summary. The default is the model of the AI SDK agent that you pass to `run()`. This
   * option is required if the agent uses the AI SDK's `prepareCall` or `prepareStep` setting.
   */
  model?: LanguageModel;
  /** The prompt that asks the model for a summary. It is sent after the messages to summarise. */
  prompt?: string;
}

/** @internal */
export type Summary = Required<Omit<SummaryOptions, "model">> & { model: LanguageModel | undefined };

/** @internal */
export function checkedSummary(attempt: Attempt, summary: SummaryOptions | true, hasMemory: boolean): Summary {
  // Without saved messages, each turn would pay for a summary of the whole conversation.
  if (!hasMemory) {
    throw libraryFatal(
      "`summary` requires the `memory` option if you pass `prompt` or `messages`. Summaries do not work " +
        "with `memory: null`, or inside a step",
    );
  }

  const options = summary === true ? {} : summary;
  checkOptions(attempt, "a summary", options, ["afterTurns", "keepTurns", "model", "prompt"]);
  const { afterTurns = AFTER_TURNS, keepTurns = Math.min(KEEP_TURNS, afterTurns), model, prompt = PROMPT } = options;
  if (![afterTurns, keepTurns].every(Number.isInteger) || keepTurns < 1 || keepTurns > afterTurns) {
    throw libraryFatal(
      "`summary.keepTurns` and `summary.afterTurns` must be whole numbers, with 1 <= keepTurns <= afterTurns",
    );
  }

  return { afterTurns, keepTurns, model, prompt };
}

/**
 * Shortens `history` in place. If `write` returns no summary, all messages stay.
 * @internal
 */
export async function summarise(
  history: ModelMessage[],
  { afterTurns, keepTurns, prompt }: Summary,
  write: (messages: ModelMessage[]) => Promise<string | undefined>,
): Promise<void> {
  const turns = history.flatMap(({ role }, index) => (role === "user" ? index : []));
  if (turns.length <= afterTurns) return;

  // Cutting before a user message never separates a tool call from its result.
  const cut = turns.at(-keepTurns) as number;
  const older = history.slice(0, cut);
  const summary = await write([...older, { role: "user", content: prompt }]);
  if (!summary) return;

  // Put the summary inside the first remaining user message. A separate user message would break the alternation of
  // roles, and a system message would give the user's summarised words the authority of instructions.
  const first = history[cut] as UserModelMessage;
  const parts = typeof first.content === "string" ? [{ type: "text", text: first.content } as const] : first.content;
  const summaryPart = {
    type: "text",
    text: `[A summary of the conversation before this message: ${summary}]\n\n`,
  } as const;
  history.splice(0, cut + 1, ...older.filter(({ role }) => role === "system"), {
    ...first,
    content: [summaryPart, ...parts],
  });
}
