// A pod's container as a process on loopback. It has the pod's arguments, variables and files, but other ports and paths.

import { mkdir, writeFile } from "node:fs/promises";
import path from "node:path";
import { Child, tail } from "../../chaos/child.mjs";
import { send } from "../../harness/http.mjs";
import { NO_CERTIFICATES, sleep } from "../../harness/server.mjs";

export class PodProcess {
  /** The exit code and the last output of each time that the process ended by itself. */
  exits = [];

  /** `dataOf(kind, name)` returns the keys of a ConfigMap or Secret. `addresses` are variables that replace the pod's. */
  static async start({ pod, binary, folder, dataOf, addresses }) {
    const podProcess = Object.assign(new PodProcess(), { pod, binary, folder, dataOf });
    podProcess.container = pod.spec.containers[0];
    await podProcess.#writeVolumes();

    const dataDir = { MUSTER_STORE_DATA_DIR: path.join(folder, "var/lib/muster") };
    podProcess.env = { ...(await podProcess.#variables()), ...NO_CERTIFICATES, ...dataDir, ...addresses };
    podProcess.launch();
    return podProcess;
  }

  async #writeVolumes() {
    for (const { name, mountPath } of this.container.volumeMounts) {
      const { secret, configMap } = this.pod.spec.volumes.find((volume) => volume.name === name);
      let files = {};
      if (secret) files = await this.dataOf("secrets", secret.secretName);
      if (configMap) files = await this.dataOf("configmaps", configMap.name);

      const mount = path.join(this.folder, mountPath);
      await mkdir(mount, { recursive: true });
      for (const [file, content] of Object.entries(files))
        await writeFile(path.join(mount, file), content, { mode: 0o600 });
    }
  }

  async #variables() {
    const env = {};
    for (const { name, value, valueFrom } of this.container.env) {
      const { secretKeyRef, fieldRef } = valueFrom ?? {};
      if (secretKeyRef) env[name] = (await this.dataOf("secrets", secretKeyRef.name))[secretKeyRef.key];
      else if (fieldRef) env[name] = this.pod.metadata[fieldRef.fieldPath.replace("metadata.", "")];
      else if (value.startsWith("/")) env[name] = path.join(this.folder, value);
      else env[name] = value.replaceAll(/\$\((\w+)\)/g, (_, other) => env[other]);
    }
    return env;
  }

  launch() {
    const log = path.join(this.folder, `${this.exits.length}.log`);
    const { name } = this.pod.metadata;
    const child = new Child({ name, command: this.binary, args: this.container.args, env: this.env, log });
    child.exited.then(({ code }) => {
      if (!child.mayEnd) this.exits.push({ code, output: tail(log), at: Date.now() });
    });
    this.child = child;
  }

  /** Whether a probe of the container, such as "readinessProbe", succeeds now. */
  async passes(probe) {
    const url = `http://${this.env.MUSTER_HTTP_LISTEN}${this.container[probe].httpGet.path}`;
    const response = await send(url, { signal: AbortSignal.timeout(5_000) }).catch(() => null);
    return response?.status === 200;
  }

  /** Runs the preStop hook, and then sends SIGTERM. */
  async terminate() {
    if (this.child.alive) await sleep(this.container.lifecycle.preStop.sleep.seconds * 1_000);
    await this.child.end("SIGTERM", this.pod.spec.terminationGracePeriodSeconds * 1_000);
  }
}
