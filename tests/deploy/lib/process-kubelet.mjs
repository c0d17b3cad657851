// Runs the pods of one namespace as processes in place of a kubelet, and reports their statuses to the real controllers.

import path from "node:path";
import { freePort, sleep } from "../../harness/server.mjs";
import { PodProcess } from "./pod-process.mjs";

/** The API server deletes a pod without a machine at once. This keeps the pod until its process has ended. */
const FINALIZER = "test.example/process";
const RESTART_AFTER_MS = 10_000;

const loopback = (port) => `127.0.0.1:${port}`;

export class ProcessKubelet {
  /** The process of every pod that has started, in order. */
  processes = [];
  /** The ports of each of the StatefulSet's pods, by ordinal. */
  places = [];

  #isRunning = true;
  #runs = new Map();
  #loop;

  /** `binaries` has the binary for each tag of the image. */
  static async start({ plane, namespace, binaries, replicas }) {
    const kubelet = Object.assign(new ProcessKubelet(), { plane, namespace, binaries });
    for (let ordinal = 0; ordinal < replicas; ordinal += 1)
      kubelet.places.push({ port: await freePort(), metricsPort: await freePort(), linkPort: await freePort() });
    kubelet.#loop = kubelet.#watchPods();
    return kubelet;
  }

  async end() {
    this.#isRunning = false;
    await this.#loop;
    await Promise.all(this.processes.map(({ child }) => child.end("SIGKILL")));
    await Promise.all(this.#runs.values());
  }

  /** Why pods may not be ready. */
  problems() {
    const exited = this.processes.filter(({ exits }) => exits.length > 0);
    return exited.map(({ pod, exits }) => `${pod.metadata.name} exited:\n${exits.at(-1).output}`).join("\n");
  }

  /** The keys of a ConfigMap or a Secret, decoded. */
  async dataOf(kind, name) {
    const { data } = await this.#request("GET", `${kind}/${name}`);
    const decode = (value) => (kind === "secrets" ? Buffer.from(value, "base64").toString() : value);
    return Object.fromEntries(Object.entries(data).map(([key, value]) => [key, decode(value)]));
  }

  #request(method, resource, body) {
    return this.plane.request(method, `/api/v1/namespaces/${this.namespace}/${resource}`, body);
  }

  async #watchPods() {
    while (this.#isRunning) {
      for (const pod of (await this.#request("GET", "pods")).items) {
        if (this.#runs.has(pod.metadata.uid)) continue;
        const isJob = pod.spec.restartPolicy === "Never";
        this.#runs.set(pod.metadata.uid, isJob ? this.#runJob(pod) : this.#runNode(pod));
      }
      await sleep(300);
    }
  }

  async #startProcess(pod, addresses) {
    const { name, uid } = pod.metadata;
    const podProcess = await PodProcess.start({
      pod,
      binary: this.binaries[pod.spec.containers[0].image.split(":")[1]],
      folder: path.join(this.plane.files.folder, `${name}-${uid}`),
      dataOf: (...object) => this.dataOf(...object),
      addresses,
    });
    this.processes.push(podProcess);
    return podProcess;
  }

  async #runJob(pod) {
    const { child } = await this.#startProcess(pod);
    const phase = (await child.exited).code === 0 ? "Succeeded" : "Failed";
    await this.#request("PATCH", `pods/${pod.metadata.name}/status`, { status: { phase } });
  }

  /** The nodes find each other by a list of ports instead of the headless Service's name. */
  #addressesOf(pod) {
    const place = this.places[Number(pod.metadata.labels["apps.kubernetes.io/pod-index"])];
    const peers = this.places.filter((other) => other !== place).map(({ linkPort }) => loopback(linkPort));
    return {
      MUSTER_HTTP_LISTEN: loopback(place.port),
      MUSTER_HTTP_METRICS_LISTEN: loopback(place.metricsPort),
      MUSTER_CLUSTER_LISTEN: loopback(place.linkPort),
      MUSTER_CLUSTER_ADVERTISE: loopback(place.linkPort),
      MUSTER_CLUSTER_PEERS: JSON.stringify(peers),
      MUSTER_CLUSTER_DNS: undefined,
    };
  }

  async #runNode(pod) {
    const resource = `pods/${pod.metadata.name}`;
    await this.#request("PATCH", resource, { metadata: { finalizers: [FINALIZER] } });
    const podProcess = await this.#startProcess(pod, this.#addressesOf(pod));

    let wasReady;
    while (!(await this.#request("GET", resource)).metadata.deletionTimestamp && this.#isRunning) {
      const { child, exits } = podProcess;
      if (!child.alive && Date.now() - exits.at(-1).at > RESTART_AFTER_MS) podProcess.launch();

      const isReady = await podProcess.passes("readinessProbe");
      if (isReady !== wasReady) {
        const conditions = [{ type: "Ready", status: isReady ? "True" : "False", lastTransitionTime: new Date() }];
        await this.#request("PATCH", `${resource}/status`, { status: { phase: "Running", conditions } });
      }
      wasReady = isReady;
      await sleep(1_000);
    }

    await podProcess.terminate();
    await this.#request("PATCH", resource, { metadata: { finalizers: null } });
  }
}
