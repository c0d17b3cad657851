// Reports the statuses of pods in place of a kubelet, so that the real controllers can proceed. It runs no container.

import path from "node:path";
import { sleep } from "../../harness/server.mjs";

const CONFLICT = 409;

/** Reports a pod as started once everything that it refers to exists, which is also what a kubelet waits for. */
export class PodStatuses {
  /** The phase in which the pods of Jobs end. */
  jobPhase = "Succeeded";
  /** Every pod that has started, in order. */
  started = [];
  /** For each pod's name, what it lacked at the last check. */
  #missing = new Map();
  #plane;
  #isRunning = true;
  #loop;

  constructor(plane) {
    this.#plane = plane;
    this.#loop = this.#run();
  }

  async end() {
    this.#isRunning = false;
    await this.#loop;
  }

  /** Why pods may not be ready. */
  problems() {
    return `The pods lack: ${JSON.stringify([...this.#missing])}`;
  }

  async #run() {
    while (this.#isRunning) {
      const { items } = await this.#plane.request("GET", "/api/v1/pods?fieldSelector=status.phase=Pending");
      for (const pod of items) {
        const missing = await this.#missingReferences(pod);
        this.#missing.set(pod.metadata.name, missing);
        if (missing.length === 0) await this.#start(pod);
      }
      await sleep(200);
    }
  }

  async #missingReferences({ metadata, spec }) {
    const dataOf = async (kind, name) =>
      (await this.#plane.request("GET", `/api/v1/namespaces/${metadata.namespace}/${kind}/${name}`))?.data ?? {};
    const [container] = spec.containers;
    const missing = [];

    for (const { value, valueFrom } of container.env) {
      const reference = valueFrom?.secretKeyRef;
      if (reference && !(reference.key in (await dataOf("secrets", reference.name)))) {
        missing.push(`${reference.name}/${reference.key}`);
      }

      // A node would exit without a file that one of its variables names.
      const mount = container.volumeMounts.find(({ mountPath }) => value?.startsWith(`${mountPath}/`));
      if (!mount) continue;
      const { secret, configMap } = spec.volumes.find(({ name }) => name === mount.name);
      const files = secret ? await dataOf("secrets", secret.secretName) : await dataOf("configmaps", configMap.name);
      const file = path.basename(value).replace("$(POD_NAME)", metadata.name);
      if (!(file in files)) missing.push(file);
    }
    return missing;
  }

  async #start(pod) {
    const { namespace, name, resourceVersion } = pod.metadata;
    const isJob = pod.spec.restartPolicy === "Never";
    const status = isJob
      ? { phase: this.jobPhase }
      : { phase: "Running", conditions: [{ type: "Ready", status: "True", lastTransitionTime: new Date() }] };

    try {
      const target = `/api/v1/namespaces/${namespace}/pods/${name}/status`;
      const patched = await this.#plane.request("PATCH", target, { metadata: { resourceVersion }, status });
      if (patched) this.started.push(pod);
    } catch (error) {
      // The pod has changed since it was listed, and the next round sees its new version.
      if (error.status !== CONFLICT) throw error;
    }
  }
}
