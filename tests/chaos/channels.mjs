// Says whether a subscriber at /v1 missed a message of a channel with history, and whether presence showed the metadata of a dead
// connection. A pure function over events:
//
//   published  ch n q since    message n, which was first sent at `since`, was acknowledged under seq q
//   retained   ch n q          what the channel's history holds at the end
//   asked      c ch since      a subscriber asked for the messages after this seq, in the frame's own field
//   heard      c ch n q        a subscriber got message n; the official client does not show q
//   entered    c life          a member is subscribed on its connection number `life`, until its next `down`
//   observing  c               an observer has subscribed, until its next `down`
//   shown      c member life   presence shows that metadata to an observer; without a life, the member has left

import { mayBeLost } from "./losses.mjs";
import { faultSpans, longestUncovered } from "./spans.mjs";

/** Adds what is wrong to `problems`, and gives figures. */
export function checkChannels(context) {
  const channels = new Set(context.sorted.filter(({ e }) => e === "published").map(({ ch }) => ch));
  for (const channel of channels)
    checkHistory(
      context.sorted.filter(({ ch }) => ch === channel),
      context,
    );
  checkMetadata(context);
  return { published: context.sorted.filter(({ e }) => e === "published").length };
}

function checkHistory(events, { problems, losses, at }) {
  const retained = events.filter(({ e }) => e === "retained");
  const seqs = new Map(retained.map(({ n, q }) => [n, q]));
  for (const { t, ch, n, q, since } of events.filter(({ e }) => e === "published")) {
    if (seqs.get(n) !== q && !mayBeLost(losses, since, t))
      problems.add("a published message lost", `${at(t)} ${ch}: message ${n}, seq ${q}`);
  }

  const subscribers = new Map();
  for (const { t, e, c, ch, n, q, since } of events.filter(({ e }) => e === "asked" || e === "heard")) {
    if (!subscribers.has(c)) subscribers.set(c, { heard: new Set(), last: 0 });
    const subscriber = subscribers.get(c);
    if (e === "asked") {
      subscriber.last = since;
      continue;
    }
    subscriber.heard.add(n);
    if (q === undefined) continue;
    const { last } = subscriber;
    // Seqs may jump after a failover, so only a retained message in between counts as skipped.
    const hasSkipped = q > last + 1 && retained.some((message) => message.q > last && message.q < q);
    if (q <= last || hasSkipped)
      problems.add(
        "a subscription that did not continue from its position",
        `${at(t)} ${c} of ${ch}: seq ${q} after ${last}`,
      );
    subscriber.last = q;
  }

  for (const [c, { heard }] of subscribers) {
    const missed = retained.filter(({ n }) => !heard.has(n)).map(({ q }) => q);
    if (missed.length > 0)
      problems.add(
        "a message that a subscriber missed",
        `${c}: ${missed.length}, from seq ${missed[0]} to ${missed.at(-1)}`,
      );
  }
}

/** While nothing is broken, each observer shows the metadata of each member's live connection. */
function checkMetadata({ sorted, problems, limits, at }) {
  const faults = faultSpans(sorted);
  const lives = new Map();
  /** What each connected observer shows: the life of each member. */
  const views = new Map();
  /** The differences that exist now, by observer and member. */
  const differences = new Map();

  const compare = (t) => {
    const current = new Map();
    for (const [observer, view] of views) {
      for (const [member, life] of lives) {
        if (view.get(member) === life) continue;
        const key = `${observer} ${member} ${life}`;
        const text = `${observer} showed ${view.get(member) ?? "nothing"} of ${member} instead of connection ${life}`;
        current.set(key, differences.get(key) ?? { since: t, text });
      }
    }
    for (const [key, { since, text }] of differences) {
      const took = current.has(key) ? 0 : longestUncovered(since, t, faults);
      if (took > limits.presence) problems.add("stale metadata after a reconnect", `${at(t)} ${text} for ${took} ms`);
    }
    differences.clear();
    for (const [key, difference] of current) differences.set(key, difference);
  };

  for (const { t, e, c, member, life } of sorted) {
    if (e === "entered") lives.set(c, life);
    else if (e === "observing") views.set(c, new Map());
    else if (e === "shown") views.get(c)?.set(member, life);
    else if (e !== "down" || !(lives.delete(c) || views.delete(c))) continue;
    compare(t);
  }
  views.clear();
  compare(sorted.at(-1)?.t ?? 0);
}
