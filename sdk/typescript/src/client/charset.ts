// Decodes text by its byte order mark, then its declared charset, then as UTF-8, and then as Windows-1252.

const MARKS = Object.entries({ "utf-8": [0xef, 0xbb, 0xbf], "utf-16le": [0xff, 0xfe], "utf-16be": [0xfe, 0xff] });

function decodeAs(encoding: string, bytes: Uint8Array, fatal: boolean): string {
  const decoder = new TextDecoder(encoding, { fatal });
  // Unless they stream, some releases of Node read Windows-1252 as Latin-1, which has no euro sign.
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

function encodingOf(bytes: Uint8Array, mediaType: string): string {
  const marked = MARKS.find(([, mark]) => mark.every((byte, place) => bytes[place] === byte));
  if (marked) return marked[0];
  const declared = /;\s*charset\s*=\s*["']?([\w.:-]+)/.exec(mediaType.toLowerCase())?.[1];
  // Many programs declare ASCII for any content.
  if (declared && !declared.endsWith("ascii") && isValid(declared, bytes)) return declared;
  return isValid("utf-8", bytes) ? "utf-8" : "windows-1252";
}

/** All the bytes decide the encoding, because the first `bytesMax` may end within a character. */
export function decodeText(bytes: Uint8Array, mediaType = "", bytesMax = bytes.length): string {
  return decodeAs(encodingOf(bytes, mediaType), bytes.subarray(0, bytesMax), false);
}
