// A stand-in for Helm and the controllers: runs the hook Jobs of a rendered chart, and then its StatefulSet and Services.

import assert from "node:assert/strict";
import { until } from "../../../harness/server.mjs";
import { Pod } from "./pod.mjs";
import { headlessRecords, startProxy } from "./service.mjs";

const READY_MS = 120_000;

const annotation = (object, name) => object.metadata.annotations?.[name] ?? "";
const isHook = (object) => annotation(object, "helm.sh/hook") !== "";
const runsBeforeInstall = (object) => annotation(object, "helm.sh/hook").includes("pre-install");
const hookWeight = (object) => Number(annotation(object, "helm.sh/hook-weight"));

export class Release {
  /** The StatefulSet's pods, by ordinal. */
  pods = [];
  /** Each time that a running pod stopped being ready. */
  readinessLosses = [];
  /** The objects that exist so far. A hook cannot use those that Helm creates after it. */
  #objects = [];

  /** `secrets` has the keys of each Secret that exists before the installation. */
  constructor({ namespace, secrets, network, folder }) {
    Object.assign(this, { namespace, secrets, network, folder });
  }

  /** Returns when all pods are ready. */
  async install(objects) {
    const hooks = objects.filter(runsBeforeInstall).sort((a, b) => hookWeight(a) - hookWeight(b));
    for (const hook of hooks) {
      this.#objects.push(hook);
      if (hook.kind === "Job") await this.#runJob(hook);
    }

    this.#objects.push(...objects.filter((object) => !isHook(object)));
    [this.statefulSet] = this.#all("StatefulSet");
    await this.scale(this.statefulSet.spec.replicas ?? 1);
  }

  /** Does what `kubectl scale` causes, and waits for the result. Every deleted pod must exit with 0. */
  async scale(replicas) {
    // With this policy, all pods start or stop at once.
    assert.equal(this.statefulSet.spec.podManagementPolicy, "Parallel");
    while (this.pods.length < replicas) await this.#addPod();
    await Promise.all(this.pods.slice(replicas).map((pod) => this.#deletePod(pod)));
    await until(`${replicas} pods are ready`, () => this.pods.every((pod) => pod.isReady), READY_MS);
  }

  /** Returns the Service's URL for a new client. kube-proxy would choose the client's first pod at random. */
  async urlForClient(firstPod) {
    const service = this.#all("Service").find(({ spec }) => spec.clusterIP !== "None");
    const address = await this.network.addLocalAddress();
    return startProxy({ service, address, currentPods: () => this.pods, firstPod });
  }

  async #runJob({ metadata, spec }) {
    const pod = await this.#startPod({ name: metadata.name, template: spec.template });
    assert.equal(await pod.completion(), 0, `the exit code of ${pod.name}`);
  }

  async #addPod() {
    const { metadata, spec } = this.statefulSet;
    const name = `${metadata.name}-${this.pods.length}`;
    const domainName = `${name}.${spec.serviceName}.${this.namespace}.svc.cluster.local`;

    const pod = await this.#startPod({ name, domainName, template: spec.template });
    pod.on("unready", (detail) => this.readinessLosses.push(`${name}: ${detail}`));
    pod.supervise();
    this.pods.push(pod);
    this.#publishNames();
  }

  async #deletePod(pod) {
    assert.equal(await pod.delete(), 0, `the exit code of ${pod.name}`);
    this.pods = this.pods.filter((other) => other !== pod);
    this.#publishNames();
  }

  async #startPod(options) {
    const pod = new Pod({ ...options, namespace: this.namespace, dataOf: (kind, name) => this.#dataOf(kind, name) });
    await pod.start(this.network, this.folder);
    return pod;
  }

  #publishNames() {
    const headless = this.#all("Service").filter(({ spec }) => spec.clusterIP === "None");
    this.network.publish(headless.flatMap((service) => headlessRecords(service, this.namespace, this.pods)));
  }

  #all(kind) {
    return this.#objects.filter((object) => object.kind === kind);
  }

  #dataOf(kind, name) {
    if (kind === "Secret") return this.secrets[name];
    return this.#all(kind).find(({ metadata }) => metadata.name === name)?.data;
  }
}
