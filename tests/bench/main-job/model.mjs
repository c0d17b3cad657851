// Stands in for a language model. Each token is the time at which it was made, so that a reader knows its lag.

import { setTimeout as sleep } from "node:timers/promises";

/** Milliseconds on a clock that all processes of this machine share. */
export const nowMs = () => Number(process.hrtime.bigint()) / 1e6;

/**
 * Writes each token without waiting for the one before, and resolves when all are acknowledged.
 * @param {{tokens: number, gapMs?: number}} input
 * @param {(content: string, index: number) => Promise<unknown>} write
 */
export async function generate({ tokens, gapMs }, write) {
  const beganMs = nowMs();
  const writes = [];
  for (let index = 0; index < tokens; index += 1) {
    if (gapMs) await sleep(Math.max(0, beganMs + index * gapMs - nowMs()));
    writes.push(write(nowMs().toFixed(2), index));
  }
  await Promise.all(writes);
}
