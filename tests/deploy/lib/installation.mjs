// A user who runs the commands of deploy/README.md against a control plane.

import assert from "node:assert/strict";
import { cp, mkdir, writeFile } from "node:fs/promises";
import path from "node:path";
import { archiveOf, PREVIOUS_RELEASE } from "../../compat/archives.mjs";
import { unpack } from "../../compat/store.mjs";
import { deploy } from "./files.mjs";

/** A user with a namespace and a copy of deploy/. */
export class Installation {
  /** `kubelet` reports the statuses of the pods. */
  static async create({ plane, kubelet }, namespace) {
    const installation = Object.assign(new Installation(), { plane, kubelet, namespace });
    installation.folder = plane.files.file(namespace);
    installation.shell = await plane.restrictedNamespace(namespace);
    await cp(deploy, path.join(installation.folder, "deploy"), { recursive: true, dereference: true });
    return installation;
  }

  async run(...scripts) {
    const variables = { PASSWORD: "password", CLIENT_SECRET: "secret" };
    const { stderr } = await this.shell(scripts.join("\n"), { cwd: this.folder, variables });
    assert.doesNotMatch(stderr, /would violate PodSecurity|unknown field/);
  }

  /** Adds the previous release's deploy/ as previous/deploy. */
  async addPreviousRelease() {
    const release = await unpack(archiveOf(PREVIOUS_RELEASE));
    await cp(path.join(release.root, "deploy"), path.join(this.folder, "previous/deploy"), { recursive: true });
    await release.remove();
  }

  async write(file, content) {
    await mkdir(path.dirname(path.join(this.folder, file)), { recursive: true });
    await writeFile(path.join(this.folder, file), content);
  }

  get(resource, group = "api/v1") {
    return this.plane.request("GET", `/${group}/namespaces/${this.namespace}/${resource}`);
  }

  statefulSet() {
    return this.get("statefulsets/muster", "apis/apps/v1");
  }

  /** Waits until exactly `count` pods are ready and up to date, and returns them. */
  async rolledOut(count) {
    const isDone = async () => {
      const { metadata, status } = await this.statefulSet();
      const counts = [status.replicas, status.readyReplicas, status.updatedReplicas];
      return status.observedGeneration === metadata.generation && counts.every((actual) => actual === count);
    };
    try {
      await this.plane.until(`${count} pods are ready`, isDone);
    } catch (error) {
      const events = (await this.get("events")).items.map(({ message }) => message);
      throw new Error(`${error.message}\n${events.join("\n")}\n${this.kubelet.problems()}`, { cause: error });
    }
    return (await this.get("pods?labelSelector=app.kubernetes.io/name=muster")).items;
  }

  /** Runs a command that must not change the number of pods, and returns the pods after their rollout. */
  async runKeepingSize(count, script) {
    await this.run(script);
    assert.equal((await this.statefulSet()).spec.replicas, count);
    return this.rolledOut(count);
  }
}
