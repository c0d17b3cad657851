// A real S3-compatible server: SeaweedFS on loopback, which checks signatures.

import { spawn } from "node:child_process";
import { once } from "node:events";
import { writeFile } from "node:fs/promises";
import { scratch } from "./cli.mjs";
import { freePort, until } from "./server.mjs";

const NAME = "muster-files";
/** SeaweedFS creates and removes folders with their objects, and can lose one meanwhile. This object pins the prefix's folder. */
const PIN = "pin";
const PORTS = ["master", "volume", "filer", "s3"].flatMap((part) => [`${part}.port`, `${part}.port.grpc`]);

export class Bucket {
  env = { AWS_ACCESS_KEY_ID: "muster", AWS_SECRET_ACCESS_KEY: "a secret/with+signs" };
  logs = "";

  /** `parent` is where its folder is made. */
  static async start(parent) {
    const bucket = new Bucket();
    try {
      await bucket.#start(parent);
      return bucket;
    } catch (error) {
      await bucket.end();
      throw new Error(`SeaweedFS did not start:\n${bucket.logs.slice(-2_000)}`, { cause: error });
    }
  }

  async #start(parent) {
    this.folder = await scratch({ parent });
    const ports = {};
    for (const name of PORTS) ports[name] = await freePort();
    const credentials = [{ accessKey: this.env.AWS_ACCESS_KEY_ID, secretKey: this.env.AWS_SECRET_ACCESS_KEY }];
    const identities = [{ name: "muster", credentials, actions: ["Read", "Write"] }];
    await writeFile(this.folder.file("s3.json"), JSON.stringify({ identities }));
    const flags = {
      ...ports,
      ip: "127.0.0.1",
      "ip.bind": "127.0.0.1",
      dir: this.folder.folder,
      s3: true,
      "s3.config": this.folder.file("s3.json"),
      "s3.port.iceberg": 0,
      "s3.localSocket": this.folder.file("s3.sock"),
      "filer.localSocket": this.folder.file("filer.sock"),
      "master.peers": "none",
      "master.telemetry": false,
      "volume.minFreeSpace": 0,
    };
    const words = Object.entries(flags).map(([name, value]) => `-${name}=${value}`);
    const env = { PATH: process.env.PATH, TMPDIR: this.folder.folder };
    this.process = spawn("weed", ["server", ...words], { cwd: this.folder.folder, env });
    await once(this.process, "spawn");
    for (const stream of [this.process.stdout, this.process.stderr]) stream.on("data", (data) => (this.logs += data));

    const endpoint = `http://127.0.0.1:${ports["s3.port"]}`;
    this.settings = [`files.bucket=${NAME}`, `files.endpoint=${endpoint}`, "files.prefix=some prefix/"];
    // The filer shows the bucket as a folder, and needs no signature.
    this.url = `http://127.0.0.1:${ports["filer.port"]}/buckets/${NAME}`;
    const isUp = async () => {
      await fetch(`${this.url}/some prefix/${PIN}`, { method: "PUT", body: "x".repeat(2_000) });
      return (await this.#list("")).includes(PIN) && fetch(endpoint);
    };
    await until("SeaweedFS takes objects", () => isUp().catch(() => false), 120_000, 250);
  }

  /** The names in a folder below the prefix. */
  async #list(folder) {
    const headers = { accept: "application/json" };
    const response = await fetch(`${this.url}/some prefix/${folder}?limit=100000`, { headers });
    // A file's folder goes with its last object.
    if (folder && response.status === 404) return [];
    if (!response.ok) throw new Error(`listing got ${response.status}:\n${this.logs.slice(-2_000)}`);
    return ((await response.json()).Entries ?? []).map(({ FullPath }) => FullPath.split("/").at(-1));
  }

  /** The names of Muster's objects, after their prefix. */
  async objects() {
    const names = await this.#list("");
    if (!names.includes(PIN)) throw new Error(`the listing is incomplete:\n${this.logs.slice(-2_000)}`);
    const fileIds = names.filter((name) => name !== PIN && name !== "muster-mark");
    const piecesOf = async (id) => (await this.#list(`${id}/`)).map((piece) => `${id}/${piece}`);
    return (await Promise.all(fileIds.map(piecesOf))).flat();
  }

  async remove(object) {
    await fetch(`${this.url}/some prefix/${object}`, { method: "DELETE" });
  }

  async end() {
    if (this.process?.kill("SIGKILL")) await once(this.process, "exit");
    await this.folder?.remove();
  }
}
