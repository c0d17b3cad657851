// Stored files: uploaded, sent inline and written by a worker, with the tasks that hold them and a signed address.

import assert from "node:assert/strict";
import { Chat } from "../../harness/conversations.mjs";
import { Files, KIB, dataUrl, partFor, sha256 } from "../../harness/files.mjs";
import { becomes } from "../../harness/hosted-world.mjs";
import { Parties } from "./parties.mjs";

/** The bytes repeat, so that the archive stays small. Their period is a prime, so that a file's pieces differ. */
const bytesOf = (size) =>
  Buffer.alloc(
    size,
    Uint8Array.from({ length: 251 }, (_, n) => n),
  );
const LARGE_BYTES = 600 * KIB;
/** Muster stores a `data:` URL of this size as a file. */
const INLINE_URL = dataUrl(bytesOf(20 * KIB));

export async function fillFiles(server) {
  const parties = await Parties.make(server, "report");
  const [client, worker] = [new Files(server, parties.client), new Files(server, parties.provider)];
  const attached = await client.upload(bytesOf(LARGE_BYTES), { name: "contract é😀.pdf" });
  const unheld = await client.upload(bytesOf(10));
  const claim = await parties.claim(await parties.give({ input: { file: partFor(attached) } }));
  const task = { id: claim.task.id };
  const written = await worker.upload(bytesOf(300), { name: "report.png", type: "image/png", task_id: task.id });
  await parties.write(claim, partFor(written));
  await parties.end(claim, "complete");
  const turn = await new Chat(parties).send({
    parts: [{ type: "file", url: INLINE_URL, media_type: "application/pdf" }],
  });
  const signed = new URL(await client.signed(attached), server.url);
  const paths = [
    ...[attached, unheld, written].map(({ id }) => `/files/${id}/metadata`),
    ...[task, turn].map(({ id }) => `/tasks/${id}/files`),
  ];
  return {
    who: { reportClient: parties.kept.client },
    asked: paths.map((path) => ["reportClient", path]),
    unfinished: {
      parties: parties.kept,
      attached,
      unheld,
      written,
      task,
      turn: { id: turn.id },
      signed: signed.pathname + signed.search,
    },
  };
}

export async function continueFiles(server, { parties: kept, attached, unheld, written, task, turn, signed }) {
  const parties = Parties.on(server, kept);
  const [client, worker] = [new Files(server, parties.client), new Files(server, parties.provider)];
  const assertContent = (bytes, { size }) => assert.equal(sha256(Buffer.from(bytes)), sha256(bytesOf(size)));
  for (const file of [unheld, written]) assertContent(await client.read(file), file);
  assertContent(await worker.read(attached, { task_id: task.id }), attached);
  assert.equal(await worker.status(unheld, { task_id: task.id }), 404, "a worker reads only its task's files");
  assertContent(await (await fetch(server.url + signed)).arrayBuffer(), attached);

  const claim = await parties.claim(turn);
  assert.ok(JSON.stringify(claim.task.input).includes(INLINE_URL), "the worker gets the file as it was sent");
  await parties.end(claim, "complete");

  await parties.ok(parties.client, `DELETE /${task.id}`);
  await becomes(() => client.status(written), 404);
}
