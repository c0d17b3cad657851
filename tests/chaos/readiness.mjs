// Says whether a node that could not work passed the readiness probe of the supplied manifests, and whether a healthy node
// failed the probe. A pure function over events:
//
//   probe       node ready      the probe's answer from now on; null: none
//   fault       unfit isNew     this node cannot work during the fault; isNew: it has not worked since it started
//   remembered  text            a node still lists a node that was removed

import { faultSpans, longestUncovered } from "./spans.mjs";

/** The spans in which a node's probe gave this answer. */
function probeSpans(sorted, name, answer) {
  const probes = sorted.filter(({ e, node }) => e === "probe" && node === name);
  const spans = probes.map((probe, n) => [probe.t, (probes[n + 1] ?? sorted.at(-1)).t]);
  return spans.filter((_, n) => probes[n].ready === answer);
}

/** Adds what is wrong to `problems`. */
export function checkReadiness({ sorted, problems, plan, limits, at }) {
  // While the database is down for everyone, no node can know that it is worse off than the others.
  const outages = faultSpans(sorted, ({ kind }) => kind === "postgres");
  for (const fault of sorted.filter(({ e, unfit }) => e === "fault" && unfit)) {
    const [[begin, end]] = faultSpans(sorted, ({ id }) => id === fault.id);
    for (const [from, to] of probeSpans(sorted, fault.unfit, true)) {
      const took = longestUncovered(Math.max(from, begin), Math.min(to, end), outages);
      if (took > (fault.isNew ? 0 : limits.readiness))
        problems.add(
          "ready without being able to work",
          `${at(begin)} ${fault.unfit} in ${fault.kind}, for ${took} ms`,
        );
    }
  }

  for (const name of plan.nodes) {
    const concerns = ({ kind, nodes, unfit }) => (unfit ? unfit === name : kind === "redis" || nodes.includes(name));
    const excuses = faultSpans(sorted, concerns);
    for (const [from, to] of probeSpans(sorted, name, false)) {
      const took = longestUncovered(from, to, excuses);
      if (took > limits.readiness)
        problems.add("a healthy node that was not ready", `${at(from)} ${name}, for ${took} ms`);
    }
  }

  for (const { t, text } of sorted.filter(({ e }) => e === "remembered"))
    problems.add("a removed node that is still listed", `${at(t)} ${text}`);
}
