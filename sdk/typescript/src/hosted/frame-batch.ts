// Encodes many WebSocket text frames into one buffer. This is faster than the `ws` package, which needs two buffers and
// two stream writes for each frame.

import { randomFillSync } from "node:crypto";

const FINAL_TEXT = 0x81;
const MASKED = 0x80;
const HEADER_BYTES_MAX = 14;

const masks = Buffer.alloc(8_192);
let masksUsed = masks.length;

function nextMask(): number {
  if (masksUsed === masks.length) {
    randomFillSync(masks);
    masksUsed = 0;
  }

  const mask = masks.readInt32LE(masksUsed);
  masksUsed += 4;
  return mask;
}

/** Writes a frame's payload length, and returns the offset that follows it. */
function writeLength(buffer: Buffer, offset: number, length: number): number {
  if (length < 126) return buffer.writeUInt8(MASKED | length, offset);
  if (length < 65_536) return buffer.writeUInt16BE(length, buffer.writeUInt8(MASKED | 126, offset));
  return buffer.writeBigUInt64BE(BigInt(length), buffer.writeUInt8(MASKED | 127, offset));
}

/** Encodes the texts as masked frames, as a client must send them (RFC 6455, section 5.2). */
export function encodeBatch(texts: string[]): Buffer {
  const lengths = texts.map((text) => Buffer.byteLength(text));
  // Masking works on four bytes at a time, so it may overwrite up to three bytes past the end of a frame. That is
  // harmless, because the next frame is written afterwards. The buffer has three spare bytes for the last frame.
  const buffer = Buffer.allocUnsafe(lengths.reduce((sum, length) => sum + HEADER_BYTES_MAX + length, 3));
  const words = new DataView(buffer.buffer, buffer.byteOffset, buffer.length);

  let end = 0;
  for (const [index, text] of texts.entries()) {
    const mask = nextMask();
    buffer[end] = FINAL_TEXT;
    const start = buffer.writeInt32LE(mask, writeLength(buffer, end + 1, lengths[index]!));
    end = start + buffer.write(text, start);
    for (let offset = start; offset < end; offset += 4) {
      words.setInt32(offset, words.getInt32(offset, true) ^ mask, true);
    }
  }

  return buffer.subarray(0, end);
}
