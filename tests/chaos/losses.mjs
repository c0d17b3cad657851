// The rules for lossy failovers. Commits that a failover lost may be missing, but never silently: the cluster reports the loss,
// and each affected stream either continues without a hole or ends with an error. If a node crashed with the primary, and may
// have been the only witness of a chunk, a hold and a mark on the task are enough. A pure function over events:
//
//   loss      from to crashed     the commits between these times may be lost; crashed: a node ended with the primary
//   reported  by certain node     a node has reported a loss by its "log", a "metric" or an "alert"; not certain: as possible
//   aborted   c s why             a provider or a reader was told that the task of stream s has failed
//   restart   c s                 a reader was told to read stream s again from its start
//   warned    s                   the task of stream s has completed with the mark that it may have lost commits

import { covered, faultSpans } from "./spans.mjs";

/** How long the cluster has to report a loss, and to end the tasks that cannot continue, ms. */
export const NOTICE_MS = 60_000;
export const REPORTS = ["log", "metric", "alert"];
/** The server also commits for a task shortly after its clients' last request, as when it packs chunks. */
const AFTERMATH_MS = 5_000;
/** A killed process still counts as a witness for this long after its last write. */
const WITNESS_MS = 60_000;

export const lossesOf = (sorted) => sorted.filter((event) => event.e === "loss");

/** Whether a write that was requested at `begun`, and confirmed at `confirmed`, may be lost. */
export const mayBeLost = (losses, begun, confirmed) => losses.some(({ from, to }) => begun <= to && confirmed >= from);

/** The losses that may have affected a task whose clients were at work between these times. */
export const affecting = (losses, begun, ended) =>
  losses.filter(({ from, to }) => begun <= to && ended + AFTERMATH_MS >= from);

/** Each loss is reported in every way, and no loss is reported that did not happen. */
export function checkLossReports({ sorted, problems, losses, at }) {
  const reports = sorted.filter((event) => event.e === "reported");
  for (const { from, to } of losses) {
    const inTime = reports.filter(({ t }) => t >= from && t <= to + NOTICE_MS);
    const missing = REPORTS.filter((way) => !inTime.some(({ by }) => by === way));
    if (missing.length > 0) problems.add("a silent loss of commits", `${at(to)}: no ${missing.join(", no ")}`);
  }
  for (const { t, by, node, certain } of reports) {
    if (certain && !losses.some(({ from }) => from <= t))
      problems.add("a loss reported without cause", `${at(t)} ${by} of ${node}`);
  }
  return { losses: losses.length };
}

/** What was noted of each stream: its chunks by number, the store's hashes by seq, and each client's events. */
function streamsOf(sorted) {
  const streams = new Map();
  for (const event of sorted.filter(({ s }) => s !== undefined)) {
    if (!streams.has(event.s)) streams.set(event.s, { chunks: new Map(), stored: new Map(), events: [] });
    const { chunks, stored, events } = streams.get(event.s);
    if (event.e === "sent") chunks.set(event.n, { n: event.n, h: event.h, sentAt: event.t });
    else if (event.e === "stored") stored.set(event.q, event.h);
    else if (event.e !== "ack") events.push(event);
    else if (chunks.has(event.n) && !chunks.get(event.n).q)
      Object.assign(chunks.get(event.n), { q: event.q, ackedAt: event.t });
  }
  return streams;
}

/** Whether a node was killed during this span or so shortly before it that the cluster waits for the node's testimony. */
function lacksWitness(sorted, from, to) {
  const deaths = faultSpans(sorted, ({ kind }) => kind === "kill");
  return covered(from - WITNESS_MS, to, deaths) > 0;
}

/**
 * The spans of the database's faults that lacked a killed node's testimony, and were then reported as a possible loss. Even if
 * nothing was lost, a reader of an older stream must start over.
 */
function doubtfulFailovers(sorted) {
  const doubts = sorted.filter(({ e, certain }) => e === "reported" && !certain);
  return faultSpans(sorted, ({ kind }) => kind === "postgres").filter(
    ([from, to]) => lacksWitness(sorted, from, to) && doubts.some(({ t }) => t >= from),
  );
}

/**
 * Checks the streams that were aborted or restarted. Returns the names of the streams that may lack acknowledged chunks, to which
 * the usual rules do not apply.
 */
export function checkBrokenStreams(context) {
  const { sorted, problems, planned, losses, at } = context;
  const broken = new Set();
  const streams = streamsOf(sorted);
  const doubtful = doubtfulFailovers(sorted);
  const lossesWithoutWitness = losses.filter(({ from, to, crashed }) => crashed || lacksWitness(sorted, from, to));
  for (const { t: plannedAt = 0, s, readers, local } of planned) {
    const stream = streams.get(s);
    if (!stream) continue;
    // A provider without a library vouches for nothing, so after a crash nobody can tell which of these tasks lost a chunk.
    const crashes = lossesWithoutWitness.filter(({ to }) => plannedAt <= to);
    const isAtWork = (loss) =>
      [...stream.chunks.values()].some(
        ({ sentAt, ackedAt }) => affecting([loss], sentAt, ackedAt ?? Infinity).length > 0,
      );
    const causes = losses.filter((loss) => crashes.includes(loss) || isAtWork(loss));
    // A node that was killed before the loss began cannot have seen a lost chunk, so that node excuses no hole.
    const isUnwitnessed = crashes.some((loss) => loss.crashed && isAtWork(loss) && (!local || local === loss.crashed));
    const isInDoubt = (t) => doubtful.some(([from, to]) => plannedAt <= to && from <= t);
    const reset = stream.events.find(({ e, t }) => e === "aborted" || (e === "restart" && !isInDoubt(t)));
    const abort = stream.events.find(({ e }) => e === "aborted");
    const isWarned = stream.events.some(({ e }) => e === "warned");
    if (abort || (isUnwitnessed && isWarned)) broken.add(s);

    if (reset && !causes.some(({ from }) => from <= reset.t)) {
      problems.add("a task reset without cause", `${at(reset.t)} ${reset.c} of ${s}: ${reset.why ?? "stream.restart"}`);
    } else if (broken.has(s)) {
      checkSurvivors(s, stream, context);
      if (abort) checkReadersTold(s, readers, stream, context);
      if (abort && crashes.length === 0) checkAbortedInTime(abort, causes, context);
      if (!isUnwitnessed) checkNoHole(s, stream, context);
    }
  }
  return broken;
}

/** A chunk that was acknowledged outside of every loss is in the store. */
function checkSurvivors(s, { chunks, stored }, { problems, losses }) {
  const hashes = new Set(stored.values());
  for (const { n, h, q, sentAt, ackedAt } of chunks.values()) {
    if (q && !hashes.has(h) && !mayBeLost(losses, sentAt, ackedAt))
      problems.add("acknowledged and lost", `${s}: chunk ${n}, seq ${q}, is not in the store`);
  }
}

function checkAbortedInTime(abort, causes, { sorted, problems, at }) {
  const cause = causes.findLast(({ from }) => from <= abort.t);
  const took = abort.t - cause.to - covered(cause.to, abort.t, faultSpans(sorted));
  if (took > NOTICE_MS)
    problems.add("a task that failed too late", `${at(abort.t)} ${abort.s}: ${took} ms after the loss`);
}

function checkReadersTold(s, readers, { events }, { problems }) {
  for (const reader of readers) {
    if (!events.some(({ e, c }) => e === "aborted" && c === reader))
      problems.add("an end not told", `${reader} of ${s}`);
  }
}

/** Neither the store nor a reader has text from after the failover behind a missing or a lost chunk. */
function checkNoHole(s, { chunks, stored, events }, { problems, at }) {
  const hashes = new Set(stored.values());
  const acknowledged = [...chunks.values()].filter(({ q }) => q);
  const missing = acknowledged.find(({ h }) => !hashes.has(h));
  const later = missing && acknowledged.find(({ h, ackedAt }) => ackedAt > missing.ackedAt && hashes.has(h));
  if (later) problems.add("a hole in a stream", `${s}: the store has chunk ${later.n} without chunk ${missing.n}`);

  const readers = new Map();
  for (const { t, e, c, q, h } of events) {
    if (e === "restart") readers.delete(c);
    if (e !== "read") continue;
    const { last, hasLost } = readers.get(c) ?? { last: 0, hasLost: false };
    const isLost = stored.get(q) !== h;
    if (q !== last + 1 || (hasLost && !isLost))
      problems.add("a seq reused without a restart", `${at(t)} ${c} of ${s}: seq ${q} after ${last}`);
    readers.set(c, { last: q, hasLost: isLost });
  }
}
