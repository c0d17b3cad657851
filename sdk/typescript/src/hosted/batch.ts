// Many WebSocket text frames in one buffer. Sending them one by one through `ws`, even corked, costs two buffers and two stream writes each.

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
  return masks.readInt32LE((masksUsed += 4) - 4);
}

/** Returns the offset behind what it wrote. */
function writeLength(buffer: Buffer, offset: number, length: number): number {
  if (length < 126) return buffer.writeUInt8(MASKED | length, offset);
  if (length < 65_536) return buffer.writeUInt16BE(length, buffer.writeUInt8(MASKED | 126, offset));
  return buffer.writeBigUInt64BE(BigInt(length), buffer.writeUInt8(MASKED | 127, offset));
}

/** As a client sends them (RFC 6455, 5.2). */
export function encodeBatch(texts: string[]): Buffer {
  const lengths = texts.map((text) => Buffer.byteLength(text));
  // Masking goes by words, and so up to three bytes beyond a frame, where the next is written afterwards.
  const buffer = Buffer.allocUnsafe(lengths.reduce((sum, length) => sum + HEADER_BYTES_MAX + length, 3));
  const words = new DataView(buffer.buffer, buffer.byteOffset, buffer.length);
  let end = 0;
  texts.forEach((text, index) => {
    const mask = nextMask();
    buffer[end] = FINAL_TEXT;
    const start = buffer.writeInt32LE(mask, writeLength(buffer, end + 1, lengths[index]!));
    end = start + buffer.write(text, start);
    for (let at = start; at < end; at += 4) words.setInt32(at, words.getInt32(at, true) ^ mask, true);
  });
  return buffer.subarray(0, end);
}
