// The rules for the message lists of a task that has a record of format 0 or 1.

import { LIST_FORMAT, type ListFormat } from "../client/history/list-format.js";
import type { Part } from "../client/values.js";
import { decodeByGuessing } from "./guessed-charset.js";

/** Returns the media types of the part and of its `data:` URL in one string, because either may name a charset. */
function declaredTypesOf({ media_type, url }: Part): string {
  const header = /^data:([^,]*)/i.exec(String(url))?.[1] ?? "";
  return `${String(media_type)};${header}`.toLowerCase();
}

function decodeInFormat0(file: Part, content: Uint8Array, bytesMax: number): string {
  const included = content.subarray(0, bytesMax);
  const [first, second] = included;
  if (first === 0xff && second === 0xfe) return new TextDecoder("utf-16le").decode(included);
  if (first === 0xfe && second === 0xff) return new TextDecoder("utf-16be").decode(included);
  if (declaredTypesOf(file).includes("iso-8859-1")) return Buffer.from(included).toString("latin1");
  return new TextDecoder().decode(included);
}

const FORMAT_0: ListFormat = {
  usesStatedCharsets: false,
  namesFiles: false,
  explainsDenials: false,
  decode: decodeInFormat0,
};

const FORMAT_1: ListFormat = {
  usesStatedCharsets: false,
  namesFiles: true,
  explainsDenials: true,
  decode: (file, content, bytesMax) => decodeByGuessing(content, declaredTypesOf(file), bytesMax),
};

export const listFormatFor = (recordFormat: number): ListFormat => [FORMAT_0, FORMAT_1][recordFormat] ?? LIST_FORMAT;
