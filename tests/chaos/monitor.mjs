// Probes the nodes as Kubernetes and the load balancer do, and notes the answers for readiness.mjs.

import { send } from "../harness/http.mjs";

/** The probe of deploy/kubernetes and deploy/haproxy.cfg. */
const PROBE = "/ready?unready=404";
const REQUEST_MS = 2_000;

export class Monitor {
  #answers = new Map();

  constructor({ cluster, note }) {
    Object.assign(this, { cluster, note });
  }

  /** Probes every node, and notes the answers that have changed. */
  probe() {
    return Promise.all(
      this.cluster.nodes.map(async (node) => {
        const answer = await send(node.url + PROBE, { signal: AbortSignal.timeout(REQUEST_MS) }).catch(() => null);
        this.noteProbe(node, answer && node.alive ? answer.status === 200 : null);
      }),
    );
  }

  noteProbe(node, ready) {
    if (this.#answers.get(node.name) !== ready) this.note({ e: "probe", node: node.name, ready });
    this.#answers.set(node.name, ready);
  }
}
