// Streams that are written and read without a pause while pods come and go. Every client reconnects by itself.
// A stream's writer connects to `writeTo`, and its readers to `readFrom`.

import assert from "node:assert/strict";
import { Client, Worker } from "muster-agents";
import { connect, join, LATEST, resuming } from "../../../harness/phoenix.mjs";
import { assertStored, Producer, tryRest } from "../../../harness/producers.mjs";
import { sleep, until } from "../../../harness/server.mjs";
import { readByPackage } from "../../../harness/sse.mjs";
import { complete, range } from "../../../harness/streams.mjs";

const PAUSE_MS = 100;

/** The chart closes open registration, so each agent has an owner. */
async function createParties(server) {
  const user = await server.user();
  return { user, client: await server.agent({ owner: user }), provider: await server.agent({ owner: user }) };
}

/** A worker of the TypeScript library writes numbers, and its client reads them. */
export class LibraryStream {
  #written = "";
  #read = "";
  #handlerRuns = 0;
  #isStopped = false;

  static async start(writeTo, readFrom) {
    const stream = new LibraryStream();
    const { client, provider } = await createParties(writeTo);

    const worker = new Worker({ url: writeTo.url, key: provider.key, strict: true });
    void worker.task("code", (task) => stream.#count(task)).serve();

    const target = { id: provider.id, capability: "code" };
    stream.task = await new Client({ url: readFrom.url, key: client.key }).submit(target);
    stream.reading = stream.#readAll();
    return stream;
  }

  async #count(task) {
    this.#handlerRuns += 1;
    for (let number = 1; !this.#isStopped; number++) {
      await task.write(`${number} `);
      this.#written += `${number} `;
      await sleep(PAUSE_MS);
    }
  }

  async #readAll() {
    for await (const text of this.task.textStream()) this.#read += text;
  }

  /** Waits until the reader has something that is written after this call. */
  async flows() {
    const { length } = this.#written;
    await until("the library's client reads more", () => this.#read.length > length);
  }

  /** Ends the stream, checks it, and returns how many chunks were written. */
  async finish() {
    this.#isStopped = true;
    await this.reading;
    await this.task.result();

    assert.equal(this.#handlerRuns, 1, "the worker kept its task");
    assert.equal(this.#read, this.#written);
    return this.#written.trim().split(" ").length;
  }
}

/** Chunks are posted until they are acknowledged. npm's `phoenix` and `eventsource` read them. */
export class RestStream {
  static async start(writeTo, readFrom) {
    const stream = new RestStream();
    const { user, client, provider } = await createParties(writeTo);
    const task = await writeTo.task(client, provider);
    const parties = { client, provider, task };

    const socket = await connect(LATEST, readFrom, "/socket/hirer", { api_key: user.token });
    const { channel, seen } = resuming(socket, task);
    assert.equal((await join(channel)).status, "ok");
    const events = readByPackage(readFrom, client, task);
    const producer = new Producer("chunk", [(chunk) => tryRest(writeTo, provider, task, chunk)], PAUSE_MS);

    return Object.assign(stream, { writeTo, readFrom, parties, socket, socketSeqs: seen, events, producer });
  }

  /** Waits until both readers have a chunk that is acknowledged after this call. */
  async flows() {
    await this.producer.more(1);
    await this.#untilRead(this.producer.acks.size);
  }

  #untilRead(count) {
    const hasAll = () => this.socketSeqs.length >= count && this.events.chunks.length >= count;
    return until(`both readers have ${count} chunks`, hasAll);
  }

  /** Ends the stream, checks it, and returns how many chunks were acknowledged. */
  async finish() {
    const { writeTo, readFrom, parties, producer, events } = this;
    await producer.stop();
    const stored = await assertStored([writeTo, readFrom], [producer], parties);
    assert.equal(stored.length, producer.acks.size);

    await complete(writeTo, parties.provider, parties.task);
    await this.#untilRead(stored.length);
    await until("the event stream ends", () => events.ends.length > 0);

    const contentsOf = (chunks) => chunks.map(({ seq, content }) => [seq, content]);
    assert.deepEqual(contentsOf(events.chunks), contentsOf(stored));
    assert.deepEqual(this.socketSeqs, range(1, stored.length));
    return stored.length;
  }
}
