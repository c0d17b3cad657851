// Spans of time, as [from, to] in ms, which the rules of the checker share. Pure.

/** The span of each fault that `fits`, from its start until it is mended. */
export function faultSpans(sorted, fits = () => true) {
  const ends = new Map(sorted.filter((event) => event.e === "over").map((event) => [event.id, event.t]));
  const faults = sorted.filter((event) => event.e === "fault" && fits(event));
  return faults.map((fault) => [fault.t, ends.get(fault.id) ?? Infinity]);
}

/** How much of a span lies in any of the others. */
export function covered(from, to, spans) {
  const cut = spans
    .map(([begin, end]) => [Math.max(from, begin), Math.min(to, end)])
    .filter(([begin, end]) => begin < end);
  cut.sort((one, other) => one[0] - other[0]);
  let [sum, reached] = [0, from];
  for (const [begin, end] of cut) {
    if (end <= reached) continue;
    sum += end - Math.max(begin, reached);
    reached = end;
  }
  return sum;
}

/** The length of the longest part of a span that lies in none of the others. */
export function longestUncovered(from, to, spans) {
  let longest = 0;
  let reached = from;
  for (const [begin, end] of [...spans].sort((one, other) => one[0] - other[0])) {
    longest = Math.max(longest, Math.min(begin, to) - reached);
    reached = Math.max(reached, end);
  }
  return Math.max(longest, to - reached);
}
