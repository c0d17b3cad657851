// The rules by which a history becomes a message list for a model. A task keeps the rules with which it began, because
// its lists may be in the hashes by which a replay finds the task's steps and children.

import { decodeText } from "../files/charset.js";
import type { Part } from "../values.js";

export interface ListFormat {
  /** Whether the library asks the server for the charsets of the files. */
  usesStatedCharsets: boolean;
  /** Whether a file in a message for the AI SDK has its name. */
  namesFiles: boolean;
  /** Whether the result of a denied tool call gives the reason. */
  explainsDenials: boolean;
  /** Returns the text of a file's first `bytesMax` bytes, or `undefined` if the file cannot be decoded. */
  decode(file: Part, content: Uint8Array, bytesMax: number): string | undefined;
}

export const LIST_FORMAT: ListFormat = {
  usesStatedCharsets: true,
  namesFiles: true,
  explainsDenials: true,
  decode: (file, content, bytesMax) => decodeText(content.subarray(0, bytesMax), file.charset),
};
