// Builds the request that creates a task or a conversation turn.
//
// A turn is a task whose input is a chat message. If the turn's message is sent as an `instruction`, the end user does
// not see the message.

import { inputWith, messageWith } from "../files/file-values.js";
import { asMessage, asTaskInput } from "../typed/inputs.js";
import { checkOptionNames, inapplicableOption } from "../option-names.js";
import { SUBMIT_OPTIONS, TASK_OPTIONS, type TaskOptions, TURN_OPTIONS, type TurnOptions } from "./options.js";
import { isDid, isId } from "./targets.js";
import { splitTarget, type TaskType } from "../typed/task-type.js";
import { withTrace } from "./tracing.js";
import { explicitOptions } from "./unset-values.js";
import { type Fields, isFields, randomKey } from "../values.js";

export const ONLY_CALLS_STREAM = "only task.call() accepts the `stream` option";

/**
 * Checks the options of `Client.submit`. Some of them apply only to a turn, and others only to a task outside a
 * conversation.
 * @internal
 */
export function checkSubmitOptions(options: object, isTurn: boolean): void {
  checkOptionNames("a task", options, SUBMIT_OPTIONS);

  const applicable = isTurn ? TURN_OPTIONS : TASK_OPTIONS;
  const reason = isTurn ? "the task is a turn of a conversation" : "the task has no `conversation`";
  for (const [name, value] of Object.entries(options)) {
    if (value !== undefined && name !== "stream" && !applicable.includes(name)) throw inapplicableOption(name, reason);
  }
}

function submission(target: string | undefined, fields: Fields): Fields {
  if (fields.stream) throw new TypeError(ONLY_CALLS_STREAM);
  const name = isId(target ?? "") || isDid(target) ? "provider_agent_id" : "capability";
  return {
    [name]: target,
    ...explicitOptions(fields),
    key: fields.key ?? randomKey(),
    metadata: withTrace(fields.metadata),
  };
}

/** @internal */
export function turnRequest(
  field: "message" | "instruction",
  content: unknown,
  target: string | TaskType | undefined,
  { files, ...options }: TurnOptions,
): Fields {
  const [name, type] = splitTarget(target);

  let message = content;
  if (type) message = asMessage(content);
  else if (isFields(content) && Object.keys(content).join() === "text") message = content.text;
  if (files?.length) message = messageWith(message, files);
  return submission(name, { ...options, [field]: message });
}

/** @internal */
export function taskRequest(
  target: string,
  content: unknown,
  { options, files, ...fields }: TaskOptions,
  isTyped: boolean,
): Fields {
  let input = content;
  if (isTyped && files?.length) input = { message: messageWith(asMessage(content), files) };
  else if (isTyped) input = asTaskInput(content, options !== undefined);
  else if (typeof content === "string") input = { text: content };
  if (!isTyped && files?.length) input = inputWith(input, files);

  if (options !== undefined) {
    input ??= {};
    if (!isFields(input)) {
      throw new TypeError(
        "`options` cannot be added to an input of this type: pass a string or an object as the input",
      );
    }
    input = { ...input, options };
  }

  return submission(target, { ...fields, input });
}
