// Clients at /v1: an agent that reads its mailbox, a publisher and subscribers of a channel with history, and the members and
// observers of a channel's presence. ../channels.mjs and ../messages.mjs describe what they note.

import { createSecretKey } from "node:crypto";
import { SignallingClient } from "@metered-ca/realtime";
import jwt from "jsonwebtoken";
import WebSocket from "ws";
import { Client } from "./client.mjs";
import { later, Maker } from "./maker.mjs";

/** Pause before a peer connects again, ms. */
const REOPEN_MS = 500;
/** How long a peer waits to be welcomed and subscribed before it tries another connection, ms. */
const OPEN_MS = 15_000;
/** A subscriber saves its position at each multiple of this, so it often asks for messages that it has received before. */
const SAVE_EVERY = 50;

/** A token as a backend signs it. */
function sign({ c, appKey, tokenSeconds = 3_600 }, claims = {}) {
  const payload = { sub: c, exp: Math.floor(Date.now() / 1_000) + tokenSeconds, ...claims };
  return jwt.sign(payload, createSecretKey(Buffer.from(appKey.secret)), { algorithm: "HS256", keyid: appKey.id });
}

const bearerOf = ({ appKey }) => ({ authorization: `Bearer ${appKey.id}:${appKey.secret}` });

/** One page of a channel's history. */
async function historyPage(client, query) {
  const path = `/v1/channels/${client.plan.channel}/history?${query}`;
  const { status, data, text } = await new Maker(client.plan, client.world).rest(
    "GET",
    path,
    null,
    undefined,
    bearerOf(client.plan),
  );
  if (status !== 200) throw new Error(`${path}: ${status} ${text}`);
  return data;
}

/** Waits until a subscriber has received its channel's newest message, or until the time `end`. */
async function untilCaughtUp(subscriber, end) {
  const { messages } = await historyPage(subscriber, "last=1");
  while (subscriber.newest < (messages[0]?.data.n ?? 0) && Date.now() < end) await later();
}

/** A plain WebSocket at /v1 that connects again after every close. */
class Peer extends Client {
  token() {
    return sign(this.plan);
  }

  start() {
    const socket = new WebSocket(`${this.plan.base.replace("http", "ws")}/v1?token=${this.token()}`);
    const timer = setTimeout(() => this.isUp || socket.terminate(), OPEN_MS);
    this.socket = socket;
    socket.on("error", () => {});
    socket.on("message", (data) => this.take(JSON.parse(data)));
    socket.on("close", () => {
      clearTimeout(timer);
      this.down();
      setTimeout(() => this.ended || this.start(), REOPEN_MS);
    });
  }

  take(frame) {
    // A subscription is refused while the store is down, and the next connection asks again.
    if (frame.type === "error") this.socket.close();
  }

  subscribe(options = {}) {
    this.socket.send(JSON.stringify({ type: "subscribe", channel: this.plan.channel, requestId: "1", ...options }));
  }

  end() {
    this.ended = true;
    this.socket.terminate();
  }
}

/** An agent that receives its mailbox at /v1, where it acknowledges nothing by itself. */
class PeerMailbox extends Peer {
  token() {
    return this.plan.key;
  }

  take(frame) {
    super.take(frame);
    if (frame.type === "welcome") this.up();
    if (frame.type === "direct" && frame.data?.type === "chaos") this.note({ e: "got", m: frame.data.payload.m });
  }
}

class Publisher extends Maker {
  async make({ n }) {
    const ch = this.plan.channel;
    const since = Date.now();
    const body = { data: { n }, idempotencyKey: `k${n}` };
    const { status, data, text } = await this.rest(
      "POST",
      `/v1/channels/${ch}/publish`,
      null,
      body,
      bearerOf(this.plan),
    );
    if (status === 200) this.note({ e: "published", ch, n, q: data.seq, since });
    else this.failed(`publishing ${n}: ${status} ${text}`);
  }

  /** Notes the whole history. */
  async audit() {
    for (let since = 0; typeof since === "number";) {
      const { messages, next } = await historyPage(this, `since=${since}&limit=100`);
      for (const { seq, data } of messages) this.note({ e: "retained", ch: this.plan.channel, n: data.n, q: seq });
      since = next;
    }
  }
}

/** Subscribes with its saved position in the frame's own `since` field. */
class Subscriber extends Peer {
  newest = 0;
  #saved = 0;

  take(frame) {
    super.take(frame);
    const ch = this.plan.channel;
    if (frame.type === "welcome") {
      this.note({ e: "asked", ch, since: this.#saved });
      this.subscribe({ since: this.#saved });
    } else if (frame.type === "ack" && frame.recovered === false && this.#saved > 0) {
      // The server says that it cannot continue from the saved position, so the subscriber reads everything again.
      this.#saved = 0;
      this.socket.terminate();
    } else if (frame.type === "ack") {
      this.up();
    } else if (frame.type === "message" && this.socket.readyState === WebSocket.OPEN) {
      this.note({ e: "heard", ch, n: frame.data.n, q: frame.seq });
      this.newest = Math.max(this.newest, frame.data.n);
      if (frame.seq % SAVE_EVERY === 0) this.#saved = frame.seq;
    }
  }

  audit(end) {
    return untilCaughtUp(this, end);
  }
}

/** The official client, which repeats the options in the channel's name at every reconnect. */
class OfficialSubscriber extends Client {
  newest = 0;

  async start() {
    const ch = this.plan.channel;
    while (!this.ended) {
      const client = new SignallingClient({
        url: this.plan.base.replace("http", "ws"),
        tokenProvider: async () => sign(this.plan),
        webSocketFactory: (url) => new WebSocket(url),
        reconnect: { maxDelayMs: 2_000, maxAttempts: Infinity },
      });
      this.client = client;
      client.on("message", ({ data }) => {
        this.note({ e: "heard", ch, n: data.n });
        this.newest = Math.max(this.newest, data.n);
      });
      try {
        await client.connect();
        await client.subscribe(`${ch}?since=0`);
        while (client.state !== "closed") await later(REOPEN_MS);
      } catch (error) {
        this.note({ e: "retried", why: error.message });
        await client.close();
      }
      await later(REOPEN_MS);
    }
  }

  audit(end) {
    return untilCaughtUp(this, end);
  }

  end() {
    this.ended = true;
    this.client.close();
  }
}

/** Is present in a channel, with the number of its connection as its metadata. */
class Member extends Peer {
  #life = 0;

  token() {
    return sign(this.plan, { peerMetadata: { life: ++this.#life } });
  }

  take(frame) {
    super.take(frame);
    if (frame.type === "welcome") this.subscribe();
    if (frame.type === "ack") {
      this.up();
      this.note({ e: "entered", life: this.#life });
    }
  }
}

/** Notes the metadata that presence shows for each member. */
class Observer extends Peer {
  take(frame) {
    super.take(frame);
    if (frame.type === "welcome") this.subscribe();
    if (frame.type !== "presence") return;
    if (!this.isUp) this.note({ e: "observing" });
    this.up();
    for (const { peerId } of frame.left ?? []) this.note({ e: "shown", member: peerId });
    for (const { peerId, metadata } of frame.joined ?? [])
      this.note({ e: "shown", member: peerId, life: metadata?.life });
  }
}

export const PEERS = {
  "peer-mailbox": PeerMailbox,
  publisher: Publisher,
  subscriber: Subscriber,
  "official-subscriber": OfficialSubscriber,
  member: Member,
  observer: Observer,
};
