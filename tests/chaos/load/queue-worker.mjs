// A process that takes tasks, streams and completes them, and prints a line of JSON for what it begins and has finished.

import { sleep } from "../../harness/server.mjs";
import { name, note, say, serve } from "./pool-member.mjs";

await serve(async (claim) => {
  const {
    task: { id, input },
    attempt,
  } = claim;
  note({ begun: id, attempt });
  if (input.streams) await say("stream_chunk", claim, { content: `${attempt}`, idempotency_key: "0" });
  await sleep(input.ms);
  if (await say("complete", claim, { output: { name, attempt } })) note({ completed: id, attempt });
});
