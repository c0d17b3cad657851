// Says whether a mailbox message was lost, or came again after its acknowledgement. A pure function over events:
//
//   mail     c m to once    a message was made; once: delivered exactly once
//   taken    m id           its sender was told that it is durable, under this id
//   got      c m id once    it reached a client of its recipient; a frame at /v1 has neither id nor guarantee
//   fenced   c id           that client was told that its acknowledgement stands
//   kept     id status      what the store says of it at the end

import { affecting, mayBeLost } from "./losses.mjs";

/** Adds what is wrong to `problems`, and gives figures. */
export function checkMessages({ sorted, problems, losses }) {
  const madeAt = new Map();
  const taken = new Map();
  /** By id, or by name if the frame had no id. */
  const got = new Map();
  const fenced = new Set();
  const kept = new Map();
  const idsOfOnce = new Map();
  let repeated = 0;
  for (const { t, e, m, id, once, status } of sorted) {
    if (e === "mail") {
      madeAt.set(m, t);
    } else if (e === "taken") {
      const before = taken.get(m)?.id;
      if (before !== undefined && before !== id) problems.add("a message taken twice", `${m} is ${before} and ${id}`);
      taken.set(m, { id, t });
    } else if (e === "got") {
      const before = got.get(id ?? m);
      if (before) repeated++;
      if (before && before.m !== m) problems.add("a message that changed", `${id} was ${before.m} and ${m}`);
      got.set(id ?? m, { m, t });

      // What is delivered at least once may come as two when a node dies between doing and answering.
      if (!once) continue;
      // A failover may have lost the acknowledgement, or the message before its sender tried again.
      const isExcused = affecting(losses, madeAt.get(m), before?.t ?? t).length > 0;
      if (fenced.has(id) && !isExcused) problems.add("a message that came after its acknowledgement", `${m} (${id})`);
      if (idsOfOnce.has(m) && idsOfOnce.get(m) !== id && !isExcused)
        problems.add("a message that came under two ids", `${m} as ${idsOfOnce.get(m)} and ${id}`);
      idsOfOnce.set(m, id);
    } else if (e === "fenced") {
      fenced.add(id);
    } else if (e === "kept") {
      kept.set(id, status);
    }
  }

  for (const [m, { id, t }] of taken) {
    if (!kept.has(id) && mayBeLost(losses, madeAt.get(m), t)) continue;
    const about = `${m} (${id}): ${kept.get(id) ?? "not in the store"}`;
    if (!got.has(id) && !got.has(m)) problems.add("an acknowledged message lost", about);
    else if (kept.get(id) !== "acknowledged") problems.add("a message that did not come to its end", about);
  }
  return { messages: taken.size, messagesRepeated: repeated };
}
