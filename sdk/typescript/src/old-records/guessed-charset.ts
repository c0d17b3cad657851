// Decodes text as format 1 does, which guesses the encoding. It tries the byte order mark, the declared charset, UTF-8
// and Windows-1252, in that order. UTF-8 may have a few damaged characters.

const BYTE_ORDER_MARKS = Object.entries({
  "utf-8": [0xef, 0xbb, 0xbf],
  "utf-16le": [0xff, 0xfe],
  "utf-16be": [0xfe, 0xff],
});
/** A damaged text counts as UTF-8 if it has more than this many valid non-ASCII characters for each invalid sequence. */
const VALID_PER_DAMAGED = 2;

function decodeAs(encoding: string, bytes: Uint8Array, fatal: boolean): string {
  const decoder = new TextDecoder(encoding, { fatal });
  // Use streaming mode for Windows-1252. Otherwise some Node releases treat Windows-1252 as Latin-1, which has no euro
  // sign.
  return decoder.decode(bytes, { stream: decoder.encoding === "windows-1252" });
}

function isValid(encoding: string, bytes: Uint8Array): boolean {
  try {
    decodeAs(encoding, bytes, true);
    return true;
  } catch {
    return false;
  }
}

/** Text in another encoding rarely has valid sequences of several bytes, so it has mostly invalid ones. */
function isDamagedUtf8(bytes: Uint8Array): boolean {
  let valid = 0;
  let invalid = 0;
  for (const character of decodeAs("utf-8", bytes, false)) {
    if (character === "\ufffd") invalid += 1;
    else if (character > "\x7f") valid += 1;
  }
  return valid > invalid * VALID_PER_DAMAGED;
}

function encodingOf(bytes: Uint8Array, mediaType: string): string {
  const marked = BYTE_ORDER_MARKS.find(([, mark]) => mark.every((byte, index) => bytes[index] === byte));
  if (marked) return marked[0];
  const declared = /;\s*charset\s*=\s*["']?([\w.:-]+)/.exec(mediaType.toLowerCase())?.[1];
  // Ignore a declaration of ASCII, because many programs declare it whatever the content is.
  if (declared && !declared.endsWith("ascii") && isValid(declared, bytes)) return declared;
  return isValid("utf-8", bytes) || isDamagedUtf8(bytes) ? "utf-8" : "windows-1252";
}

/**
 * Decodes the first `bytesMax` bytes. The encoding is detected from the whole input, because the shortened input may
 * end in the middle of a character.
 */
export function decodeByGuessing(bytes: Uint8Array, mediaType = "", bytesMax = bytes.length): string {
  return decodeAs(encodingOf(bytes, mediaType), bytes.subarray(0, bytesMax), false);
}
