// One client of a hosted agent under chaos: what it does, and what it must never see.

import { streamed } from "../../harness/hosted-load.mjs";
import { client } from "../../harness/hosting.mjs";
import { sleep, until } from "../../harness/server.mjs";

const CHUNKS = 20;
/** The failures of a call that a lost host or node explains. */
const EXPLAINED = /^(The agent was restarted; the call may have run|Connection closed)$/;

export class Visitor {
  problems = [];
  seen = {};
  /** What `add` has given. */
  counts = [];
  unknownAdds = 0;
  longestWaitMs = 0;
  #dice;
  #answered = new Set();
  #highest = 0;
  #echoed = 0;
  #sent = 0;
  #isOpen = false;
  #opens = 0;
  /** The life of its node in which that was killed. */
  #killedLife = 0;
  #life = 0;

  /** In even rooms the count only rises, by calls; in odd ones clients set it. Seat 0 only watches, and seat 1 alone sends raw messages. */
  constructor(node, room, seat, dice, isOfProject) {
    Object.assign(this, { node, room, seat, isOfProject, sharesByWriting: room % 2 === 1 });
    this.#dice = dice;
    this.client = client(node, "room", `room-${room}`, { connectionTimeout: 30_000 });
    this.client.addEventListener(
      "open",
      () => ([this.#isOpen, this.#life, this.#opens] = [true, node.launches, this.#opens + 1]),
    );
    this.client.addEventListener("close", ({ code, reason }) => this.#closed(code, reason));
    this.client.addEventListener("message", () => this.#hear(JSON.parse(this.client.heard.pop())));
  }

  expectLoss() {
    this.#killedLife = this.node.launches;
  }

  leave() {
    this.#isOpen = false;
    this.client.close();
  }

  #check(holds, problem) {
    if (!holds)
      this.problems.push(
        `${new Date().toISOString()} room ${this.room}, seat ${this.seat} at ${this.node.name}: ${problem}`,
      );
  }

  #note(what) {
    this.seen[what] = (this.seen[what] ?? 0) + 1;
  }

  #closed(code, reason) {
    if (!this.#isOpen) return;
    this.#isOpen = false;
    const wentWithNode = this.#killedLife >= this.#life;
    this.#note(wentWithNode ? "closed with its node" : `closed ${code}`);
    // A Durable Object that is lost closes all its sockets, and a host takes those at its own port along.
    const wentWithHost = this.isOfProject && (code === 1012 || (code === 1006 && this.node.launches === undefined));
    this.#check(wentWithNode || wentWithHost || (code === 1012 && this.seat === 1), `closed ${code} ${reason}`);
  }

  #hear(frame) {
    if (typeof frame === "number") {
      this.#check(frame > this.#echoed, `echo ${frame} after ${this.#echoed}`);
      this.#echoed = frame;
    } else if (frame.type === "rpc") {
      this.#check(!this.#answered.has(frame.id), "a call was answered after its end");
      if (frame.done !== false) this.#answered.add(frame.id);
    } else if (frame.type === "cf_agent_state" && !this.sharesByWriting) {
      this.#check(
        frame.state.count >= this.#highest,
        `the count went back from ${this.#highest} to ${frame.state.count}`,
      );
      this.#highest = frame.state.count;
    }
  }

  #failed(message) {
    this.#note(message);
    this.#check(EXPLAINED.test(message), message);
  }

  async #echo() {
    const opens = this.#opens;
    this.client.send(String(++this.#sent));
    await until(
      "a message is answered, or its socket closed",
      () => this.#echoed === this.#sent || !this.#isOpen || this.#opens > opens,
    );
    this.#note("messages");
  }

  async #stream() {
    const stream = streamed(this.client, [CHUNKS, 20]);
    await until("a stream ends", () => stream.ended);
    this.#check(
      stream.chunks.every((chunk, at) => chunk === at),
      `chunks ${stream.chunks}`,
    );
    if (stream.ended !== CHUNKS) throw new Error(stream.ended);
    this.#check(stream.chunks.length === CHUNKS, "a stream ended short");
    this.#note("streams");
  }

  async #change() {
    if (this.sharesByWriting) {
      this.client.setState({ count: this.#dice.below(1e9) });
      return this.#note("writes");
    }
    this.unknownAdds += 1;
    this.counts.push(await this.client.call("add"));
    this.unknownAdds -= 1;
    return this.#note("calls");
  }

  async work(end) {
    while (this.seat > 0 && Date.now() < end) {
      await sleep(this.#dice.between(100, 700));
      if (!this.#isOpen) continue;
      const began = Date.now();
      const step = this.seat === 1 ? this.#echo() : this.#dice.below(5) === 0 ? this.#stream() : this.#change();
      await step.catch((error) => this.#failed(error.message));
      this.longestWaitMs = Math.max(this.longestWaitMs, Date.now() - began);
    }
  }
}
