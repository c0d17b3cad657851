// A parked task and a conversation that remember their sticky worker.

import assert from "node:assert/strict";
import { Chat } from "../../harness/conversations.mjs";
import { HOUR_MS } from "../../harness/time.mjs";
import { Parties } from "./parties.mjs";

const STICKY = { name: "workspace-1", sticky_ms: HOUR_MS };
const CONVERSATION = "sticky";

export async function fillStickyWorkers(server) {
  const parties = await Parties.make(server, "workspace");
  parties.open = [];
  const worker = await parties.worker({ agent: parties.provider, ...STICKY });

  const { id } = await parties.give();
  await parties.end(await worker.next(), "release", { events: { go: 1 } });

  const turn = await new Chat(parties, CONVERSATION).send("Hello");
  await parties.end(await worker.next(), "complete");
  worker.close();

  return {
    who: { workspaceClient: parties.kept.client },
    asked: [id, turn.id].map((taskId) => ["workspaceClient", `/tasks/${taskId}/timeline`]),
    unfinished: { parties: parties.kept, parked: { id } },
  };
}

export async function continueStickyWorkers(server, { parties: kept, parked }) {
  const parties = Parties.on(server, { ...kept, open: [] });
  try {
    const busy = await parties.worker({ agent: parties.provider, ...STICKY, slots: 0 });
    const idle = await parties.worker({ agent: parties.provider, name: "workspace-2" });

    await parties.notify(parked, "go");
    const nextTurn = await new Chat(parties, CONVERSATION).send("Go on");
    const unrelated = await parties.give();
    const idleClaim = await idle.next();
    assert.equal(idleClaim.task.id, unrelated.id, "the idle worker passes over the reserved tasks");

    await busy.push("work.ready", { ...STICKY, slots: 2 });
    const claims = [await busy.next(), await busy.next()];
    assert.deepEqual(claims.map(({ task }) => task.id).sort(), [parked.id, nextTurn.id].sort());
    for (const claim of claims) assert.ok(!claim.moved);
    for (const claim of [idleClaim, ...claims]) await parties.end(claim, "complete");
  } finally {
    for (const close of parties.open) close();
  }
}
