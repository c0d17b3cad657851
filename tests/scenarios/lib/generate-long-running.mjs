// Adds cleanups, drains and waits during steps, and reports of `task.moved` to a generated handler.

import { flatten, sequencesOf } from "./scenario.mjs";

/** @returns {import("./scenario.mjs").Operation[]} */
export function addLongRunning({ pick, maybe, between }, plain) {
  const handler = structuredClone(plain);
  let count = flatten(handler).length;
  const make = (kind, fields) => ({ id: `${kind}${(count += 1)}`, kind, ...fields });
  for (let left = between(2, 4); left > 0; left -= 1) {
    const body = maybe(0.3, handler) ?? pick(sequencesOf(handler));
    const [place, when] = [between(0, body.length - 1), maybe(0.35, "unsuccessful")];
    const held = maybe(0.35, true) && body.splice(place, between(1, 2));
    body.splice(place, 0, held ? make("hold", { when, body: held }) : make("defer", { when }));
  }
  for (let left = between(0, 2); left > 0; left -= 1) {
    const body = pick(sequencesOf(handler));
    body.splice(between(0, body.length - 1), 0, make("step", { fault: "drain" }));
  }
  if (maybe(0.4, true)) {
    const wait = pick([() => make("receive"), () => make("ask"), () => make("sleep", { days: 1 })])();
    const body = pick(sequencesOf(handler));
    body.splice(between(0, body.length - 1), 0, make("group", { repeatable: maybe(0.3, true), body: [wait] }));
  }
  if (maybe(0.2, true)) {
    const body = [make("hold", { failsAgain: true, body: [make("step")] }), make("step", { fault: "error" })];
    handler.splice(between(0, handler.length - 1), 0, make("group", { body }));
  }
  for (const body of sequencesOf(handler, ["call", "start", "item"])) body.unshift(make("moved"));
  return handler;
}
