// A stand-in for the kubelet: runs one pod's container under Podman, probes it, and ends it as Kubernetes does.
// Where the kubelet would restart or kill the container, this emits "error" instead.

import assert from "node:assert/strict";
import { EventEmitter } from "node:events";
import { mkdtempSync } from "node:fs";
import http from "node:http";
import path from "node:path";
import { Child } from "../../../chaos/child.mjs";
import { sleep } from "../../../harness/server.mjs";
import { run } from "../files.mjs";
import { assertOnlyFields, runArguments } from "./podman.mjs";

const PROBE_DEFAULTS = { periodSeconds: 10, timeoutSeconds: 1, failureThreshold: 3 };
const GRACE_PERIOD_SECONDS = 30;

/** Emits "unready", with the failed probe's result, when a pod that was ready stops being so without being deleted. */
export class Pod extends EventEmitter {
  isReady = false;
  isTerminating = false;

  /** `dataOf(kind, name)` returns the keys of a ConfigMap or a Secret. A StatefulSet's pod has a `domainName`. */
  constructor({ name, namespace, domainName, template, dataOf }) {
    super();
    Object.assign(this, { name, namespace, domainName, dataOf });
    this.labels = template.metadata?.labels ?? {};
    this.spec = template.spec;
    this.container = template.spec.containers[0];
  }

  async start(network, folder) {
    this.link = await network.addPod();
    this.address = this.link.address;
    this.nameServer = network.nameServer;
    this.folder = mkdtempSync(path.join(folder, `${this.name}-`));
    this.log = path.join(folder, `${this.name}.log`);

    const args = runArguments(this);
    this.podman = new Child({ name: this.name, command: "podman", args, env: process.env, log: this.log });
  }

  /** Runs a Job's pod to its end, and returns its exit code. */
  async completion() {
    const { code } = await this.podman.exited;
    await this.link.remove();
    return code;
  }

  /** Watches a pod that should run until it is deleted. */
  supervise() {
    this.podman.exited.then(({ code }) => {
      if (!this.isTerminating) this.emit("error", new Error(`${this.name} exited with ${code}`));
    });
    this.#runProbes().catch((error) => this.emit("error", error));
  }

  /** The number of a container's port, which may be given by its name. */
  port(nameOrNumber) {
    if (typeof nameOrNumber === "number") return nameOrNumber;
    const port = this.container.ports.find(({ name }) => name === nameOrNumber);
    assert.ok(port, `${this.name} has no port ${nameOrNumber}`);
    return port.containerPort;
  }

  /** Runs the preStop hook, sends SIGTERM, and returns the exit code. Both share the grace period. */
  async delete() {
    this.isTerminating = true;
    this.isReady = false;
    const graceSeconds = this.spec.terminationGracePeriodSeconds ?? GRACE_PERIOD_SECONDS;
    const gracePeriod = sleep(graceSeconds * 1_000);

    const { lifecycle = {} } = this.container;
    assertOnlyFields(lifecycle, ["preStop"]);
    if (lifecycle.preStop) {
      assertOnlyFields(lifecycle.preStop, ["sleep"]);
      await sleep(lifecycle.preStop.sleep.seconds * 1_000);
    }

    await run("podman", ["kill", "--signal=TERM", this.name]);
    const ended = await Promise.race([this.podman.exited, gracePeriod]);
    assert.ok(ended, `${this.name} would be killed after its grace period of ${graceSeconds} s`);
    await this.link.remove();
    return ended.code;
  }

  async #runProbes() {
    const { startupProbe, readinessProbe, livenessProbe } = this.container;
    // The kubelet starts to probe once the container runs, so Podman's own start must not count.
    await this.podman.until("runs", () => this.#isRunning(), 120_000);

    for await (const { isSuccess, hasFailed, detail } of this.#results(startupProbe)) {
      assert.ok(!hasFailed, `${this.name} failed its startup probe: ${detail}`);
      if (isSuccess) break;
    }
    await Promise.all([this.#watchReadiness(readinessProbe), this.#watchLiveness(livenessProbe)]);
  }

  async #isRunning() {
    const { stdout } = await run("podman", ["ps", "--format={{.Names}}"]);
    return stdout.split("\n").includes(this.name);
  }

  async #watchReadiness(probe) {
    for await (const { isSuccess, hasFailed, detail } of this.#results(probe)) {
      if (isSuccess) this.isReady = true;
      if (hasFailed && this.isReady) {
        this.isReady = false;
        this.emit("unready", detail);
      }
    }
  }

  async #watchLiveness(probe) {
    for await (const { hasFailed, detail } of this.#results(probe)) {
      assert.ok(!hasFailed, `${this.name} failed its liveness probe: ${detail}`);
    }
  }

  /** Yields a probe's results until the pod is deleted. It `hasFailed` once enough tries in a row were unsuccessful. */
  async *#results(probe) {
    assertOnlyFields(probe, ["httpGet", ...Object.keys(PROBE_DEFAULTS)]);
    assertOnlyFields(probe.httpGet, ["path", "port"]);
    const { httpGet, periodSeconds, timeoutSeconds, failureThreshold } = { ...PROBE_DEFAULTS, ...probe };

    let failures = 0;
    for (;;) {
      const period = sleep(periodSeconds * 1_000);
      const result = await this.#get(httpGet, timeoutSeconds);
      if (this.isTerminating) return;

      failures = result.isSuccess ? 0 : failures + 1;
      yield { ...result, hasFailed: failures >= failureThreshold };
      await period;
    }
  }

  /** Like the kubelet, this sends each probe to the pod's address on a new connection. */
  #get({ path, port }, timeoutSeconds) {
    const signal = AbortSignal.timeout(timeoutSeconds * 1_000);
    return new Promise((resolve) => {
      const request = http.get({ host: this.address, port: this.port(port), path, agent: false, signal });
      request.on("error", (error) => resolve({ isSuccess: false, detail: error.message }));
      request.on("response", (response) => {
        const status = response.resume().statusCode;
        resolve({ isSuccess: status >= 200 && status < 400, detail: `status ${status}` });
      });
    });
  }
}
