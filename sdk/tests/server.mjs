// A model of the stream, step records and log that the server stores for one task.

import assert from "node:assert/strict";
import { Replay } from "../typescript/dist/worker/replay/replay.js";

export const overTheWire = (value) => JSON.parse(JSON.stringify(value));

/** A sleep, or a step without an id. `name` is as in its key, and the default digest is that of no arguments. */
export function operationOf(name, digest = "?") {
  if (!name.startsWith("step:")) return { name, kind: "sleep" };
  return { name, kind: "step", label: name.slice("step:".length), digest, recognition: "step" };
}

/** Begins an operation that does not wait for other operations of its name. */
export function begin(replay, parent, operation, isStartDeterministic = true) {
  const scope = replay.enter(parent, operation, isStartDeterministic);
  assert.ok(replay.matchRecord(scope, true));
  return scope;
}

/** Returns the commit's number. */
export function complete(replay, scope, result) {
  assert.ok(replay.mayCommit(scope));
  replay.finish(scope, { status: "completed", result });
  return replay.commit(scope, [scope.key]);
}

export class Server {
  checkpoint = null;
  /** By their numbers. */
  records = new Map();
  /** By a log line's id: its message, and how often it has come. */
  lines = new Map();
  text = "";
  #finalChars = 0;
  #attempt = 0;

  /** A new attempt takes back the output that is not final. */
  claim() {
    this.text = this.text.slice(0, this.#finalChars);
    const records = [...this.records.values()].sort((a, b) => a.number - b.number);
    return new Replay(overTheWire({ records, checkpoint: this.checkpoint }), (this.#attempt += 1), () => 1);
  }

  /** The task that continues this one. It has the finished records, and an empty stream. */
  retried() {
    const next = new Server();
    for (const [number, record] of this.records) {
      const isFinished = record.status === "completed" || record.status === "caught";
      if (isFinished) next.records.set(number, { ...record, attempt: 0, marks: undefined });
    }
    return next;
  }

  /** Stores and acknowledges the next request, and returns its fields. */
  receive(outbox) {
    if (outbox.isFlushed) return undefined;
    const [action, request] = overTheWire(outbox.take());
    assert.equal(action === "renew", !request.idempotency_key);
    if (request.restart) this.text = "";
    this.text += request.content ?? "";
    if (request.part?.type === "step") this.#finalChars = this.text.length;
    for (const record of request.records ?? []) this.records.set(record.number, record);
    for (const { id, message } of request.logs ?? []) this.lines.set(id, [message, (this.lines.get(id)?.[1] ?? 0) + 1]);
    outbox.acknowledge();
    return request;
  }

  drain(outbox) {
    const requests = [];
    while (!outbox.isFlushed) requests.push(this.receive(outbox));
    return requests;
  }
}
