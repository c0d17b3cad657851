// The pods' network and its name server. It is built in the caller's own network namespace, and has no way out.

import assert from "node:assert/strict";
import { writeFileSync } from "node:fs";
import os from "node:os";
import path from "node:path";
import { Child } from "../../../chaos/child.mjs";
import { listens } from "../../../chaos/services.mjs";
import { run } from "../files.mjs";

const FAMILIES = {
  IPv4: { prefix: "10.244.0.", length: 24, flags: [] },
  // Without `nodad`, an address is unusable for the second in which the kernel looks for a duplicate.
  IPv6: { prefix: "fd00:10:244::", length: 64, flags: ["nodad"] },
};

const ip = (...words) => run("ip", words);

/** An address and a port, as a URL has them. */
export const authority = (address, port) => (address.includes(":") ? `[${address}]:${port}` : `${address}:${port}`);

export class PodNetwork {
  #addressCount = 0;

  /** `family` is "IPv4" or "IPv6". Nothing but the loopback interfaces gets an address of the other family. */
  static async create(family, folder) {
    assert.deepEqual(os.networkInterfaces(), {}, "this needs a new network namespace");
    const network = new PodNetwork();
    network.family = FAMILIES[family];

    await ip("link", "set", "lo", "up");
    // A bridge without an address of its own takes that of a port, and changes it when that pod is deleted.
    await ip("link", "add", "pods", "address", "02:00:00:00:00:01", "up", "type", "bridge");
    await network.#startNameServer(folder);
    return network;
  }

  async #startNameServer(folder) {
    this.nameServer = await this.addLocalAddress();
    this.recordsFile = path.join(folder, "dns-records");
    writeFileSync(this.recordsFile, "");

    const onlyOurRecords = ["--conf-file=/dev/null", "--no-resolv", "--no-hosts", "--local=/#/"];
    const listen = ["--bind-interfaces", `--listen-address=${this.nameServer}`];
    this.dnsmasq = new Child({
      name: "dnsmasq",
      command: "dnsmasq",
      args: ["--no-daemon", ...onlyOurRecords, ...listen, `--addn-hosts=${this.recordsFile}`],
      log: path.join(folder, "dnsmasq.log"),
    });
    await this.dnsmasq.until("listens", () => listens({ address: this.nameServer, port: 53 }));
  }

  /** Replaces all DNS records with these `{ name, address }`. */
  publish(records) {
    writeFileSync(this.recordsFile, records.map(({ name, address }) => `${address} ${name}\n`).join(""));
    this.dnsmasq.signal("SIGHUP");
  }

  /** Returns a new address on which the caller and its child processes can listen. */
  async addLocalAddress() {
    const address = this.#nextAddress();
    await ip("address", "add", `${address}/${this.family.length}`, "dev", "pods", ...this.family.flags);
    return address;
  }

  /** Creates a pod's network namespace. As in Kubernetes, a pod that returns under its name has a new address. */
  async addPod() {
    const address = this.#nextAddress();
    const name = `pod${this.#addressCount}`;
    const inside = (...words) => ip("-netns", name, ...words);

    await ip("netns", "add", name);
    await ip("link", "add", name, "up", "master", "pods", "type", "veth", "peer", "name", "eth0", "netns", name);
    await inside("address", "add", `${address}/${this.family.length}`, "dev", "eth0", ...this.family.flags);
    await inside("link", "set", "lo", "up");
    await inside("link", "set", "eth0", "up");

    const remove = async () => {
      await ip("link", "delete", name);
      await ip("netns", "delete", name);
    };
    return { address, namespaceFile: `/run/netns/${name}`, remove };
  }

  #nextAddress() {
    this.#addressCount += 1;
    return `${this.family.prefix}${this.#addressCount}`;
  }
}
