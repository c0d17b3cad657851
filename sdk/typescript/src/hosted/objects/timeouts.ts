// Implements `setTimeout` and `setInterval` for a Cloudflare project's code. In a Durable Object, a timer's callback
// waits its turn like any other event. A pending timer keeps the object in memory, and is cleared if the object is
// aborted.
//
// These functions are injected into the project's bundle instead of replacing the globals, because Node's own modules
// set timers that must outlive any object.

import { AsyncResource } from "node:async_hooks";
import * as timers from "node:timers";
import { currentScope } from "./scope.js";

type Callback = (...args: unknown[]) => void;

/** The function that stops each timer of a Durable Object, by the timer's id. */
const stopById = new Map<number, () => void>();

function start(repeats: boolean, callback: Callback, ms: number | undefined, args: unknown[]): NodeJS.Timeout {
  const set = repeats ? timers.setInterval : timers.setTimeout;
  const { actor, section } = currentScope();
  if (!actor) return set(callback, ms, ...args);

  const fire = AsyncResource.bind(() => {
    if (!stopById.has(timerId)) return;
    if (!repeats) stop();
    try {
      callback(...args);
    } catch (error) {
      if (error !== actor.signal.reason) actor.run.log(error);
    }
  });

  const timer = set(() => actor.gate.wait(section, fire), ms);
  const timerId = Number(timer);
  const release = actor.run.delaySleep();

  const stop = () => {
    timers.clearTimeout(timer);
    stopById.delete(timerId);
    actor.signal.removeEventListener("abort", stop);
    release();
  };

  stopById.set(timerId, stop);
  actor.signal.addEventListener("abort", stop);
  if (actor.signal.aborted) stop();

  // Programs written for Cloudflare expect a timer to be a number, so make it serialize as its id.
  return Object.assign(timer, { toJSON: () => timerId });
}

export const setTimeout = (callback: Callback, ms?: number, ...args: unknown[]): NodeJS.Timeout =>
  start(false, callback, ms, args);

export const setInterval = (callback: Callback, ms?: number, ...args: unknown[]): NodeJS.Timeout =>
  start(true, callback, ms, args);

export function clearTimeout(timer?: NodeJS.Timeout | number): void {
  stopById.get(Number(timer))?.();
  timers.clearTimeout(timer);
}

export const clearInterval = clearTimeout;
