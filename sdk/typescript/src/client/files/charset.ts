// Decodes text in the charset that the server has stated for it.

/** Returns `undefined` if the runtime does not know the charset. */
export function decodeText(bytes: Uint8Array, charset = "utf-8"): string | undefined {
  try {
    // Use streaming mode for Windows-1252. Otherwise some Node releases treat Windows-1252 as Latin-1, which has no
    // euro sign.
    return new TextDecoder(charset).decode(bytes, { stream: charset === "windows-1252" });
  } catch {
    return undefined;
  }
}
