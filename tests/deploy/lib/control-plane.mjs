// A real etcd, Kubernetes API server and controller manager on loopback. There is no scheduler and no kubelet.

import { spawn } from "node:child_process";
import { generateKeyPairSync, randomBytes } from "node:crypto";
import { writeFile } from "node:fs/promises";
import https from "node:https";
import path from "node:path";
import { certificate, scratch } from "../../harness/cli.mjs";
import { binary, freePort, until } from "../../harness/server.mjs";
import { run } from "./files.mjs";

/** How long to wait for Kubernetes, which is slow on a busy machine. */
export const KUBERNETES_PATIENCE_MS = 180_000;

export class ControlPlane {
  #servers = [];
  #token = randomBytes(16).toString("hex");
  #certificate;
  #url;

  static async start() {
    const plane = new ControlPlane();
    plane.files = await scratch();
    try {
      await plane.#startServers();
    } catch (error) {
      await plane.end();
      throw error;
    }
    return plane;
  }

  async #startServers() {
    const { file, folder } = this.files;
    this.#certificate = await certificate(folder);
    const { privateKey } = generateKeyPairSync("ec", { namedCurve: "P-256" });
    await writeFile(file("accounts.pem"), privateKey.export({ type: "sec1", format: "pem" }));
    await writeFile(file("tokens.csv"), `${this.#token},admin,admin,system:masters\n`);

    const etcdUrl = `http://127.0.0.1:${await freePort()}`;
    const peerUrl = `http://127.0.0.1:${await freePort()}`;
    this.#spawn("etcd", {
      "data-dir": file("etcd"),
      "listen-client-urls": etcdUrl,
      "advertise-client-urls": etcdUrl,
      "listen-peer-urls": peerUrl,
      "initial-advertise-peer-urls": peerUrl,
      "initial-cluster": `default=${peerUrl}`,
    });

    const port = await freePort();
    this.#url = `https://127.0.0.1:${port}`;
    this.#spawn("kube-apiserver", {
      "etcd-servers": etcdUrl,
      "bind-address": "127.0.0.1",
      "advertise-address": "127.0.0.1",
      // The reconciler would reject a loopback address.
      "endpoint-reconciler-type": "none",
      "secure-port": port,
      "tls-cert-file": this.#certificate.cert,
      "tls-private-key-file": this.#certificate.key,
      "token-auth-file": file("tokens.csv"),
      "authorization-mode": "RBAC",
      "service-account-issuer": this.#url,
      "service-account-key-file": file("accounts.pem"),
      "service-account-signing-key-file": file("accounts.pem"),
      "service-cluster-ip-range": "10.96.0.0/24,fd00:96::/112",
    });
    await this.until("the API server is ready", () => this.request("GET", "/readyz").catch(() => false));

    this.#spawn("kube-controller-manager", {
      kubeconfig: await this.#writeKubeconfig("controllers", "default"),
      "secure-port": 0,
      "leader-elect": false,
      "horizontal-pod-autoscaler-sync-period": "1s",
    });
  }

  #spawn(program, flags) {
    const args = Object.entries(flags).map(([name, value]) => `--${name}=${value}`);
    const child = spawn(program, args, { env: { PATH: process.env.PATH }, stdio: ["ignore", "ignore", "pipe"] });
    const server = { program, child, log: "", hasEnded: false };
    child.stderr.on("data", (data) => (server.log = (server.log + data).slice(-8_000)));
    child.on("error", (error) => (server.log += error.message));
    server.ended = new Promise((resolve) => child.on("close", resolve)).then(() => (server.hasEnded = true));
    this.#servers.push(server);
  }

  async #writeKubeconfig(name, namespace) {
    const config = {
      apiVersion: "v1",
      kind: "Config",
      clusters: [{ name: "test", cluster: { server: this.#url, "certificate-authority": this.#certificate.cert } }],
      users: [{ name: "admin", user: { token: this.#token } }],
      contexts: [{ name: "test", context: { cluster: "test", user: "admin", namespace } }],
      "current-context": "test",
    };
    const file = this.files.file(`${name}.kubeconfig`);
    await writeFile(file, JSON.stringify(config), { mode: 0o600 });
    return file;
  }

  /** Waits until `check` returns something true. Fails at once if a server has exited. */
  until(what, check) {
    const checkServersFirst = async () => {
      const ended = this.#servers.find((server) => server.hasEnded);
      if (ended) throw new Error(`${ended.program} has exited:\n${ended.log}`);
      return check();
    };
    return until(what, checkServersFirst, KUBERNETES_PATIENCE_MS, 300);
  }

  /** Calls the API, and returns the response's body, or `undefined` for 404. A PATCH is a merge patch. */
  async request(method, target, body) {
    const headers = {
      authorization: `Bearer ${this.#token}`,
      "content-type": method === "PATCH" ? "application/merge-patch+json" : "application/json",
    };
    const response = await new Promise((resolve, reject) => {
      const request = https.request(this.#url + target, { method, headers, ca: this.#certificate.ca }, resolve);
      request.on("error", reject);
      request.end(body && JSON.stringify(body));
    });
    const text = Buffer.concat(await response.toArray()).toString();

    if (response.statusCode === 404) return undefined;
    if (response.statusCode >= 300) {
      throw Object.assign(new Error(`${method} ${target}: ${text}`), { status: response.statusCode });
    }
    return text.startsWith("{") ? JSON.parse(text) : text;
  }

  /**
   * Creates a namespace that enforces the "restricted" pod security level. Returns a function that runs a shell script
   * in which kubectl and helm use that namespace.
   */
  async restrictedNamespace(name) {
    const labels = {
      "pod-security.kubernetes.io/enforce": "restricted",
      "pod-security.kubernetes.io/warn": "restricted",
    };
    await this.request("POST", "/api/v1/namespaces", { metadata: { name, labels } });
    const account = `/api/v1/namespaces/${name}/serviceaccounts/default`;
    await this.until("the controllers are running", () => this.request("GET", account));

    const env = {
      PATH: `${path.dirname(binary())}:${process.env.PATH}`,
      HOME: this.files.folder,
      KUBECONFIG: await this.#writeKubeconfig(name, name),
    };
    return (script, { cwd, variables }) =>
      run("bash", ["--norc", "-euo", "pipefail", "-c", script], { cwd, env: { ...env, ...variables } });
  }

  async end() {
    for (const server of this.#servers.toReversed()) {
      server.child.kill("SIGKILL");
      await server.ended;
    }
    await this.files.remove();
  }
}
