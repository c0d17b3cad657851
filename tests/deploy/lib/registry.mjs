// A real OCI registry on loopback, which requires TLS and a password as a public one does.

import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { randomBytes } from "node:crypto";
import { once } from "node:events";
import { mkdir, writeFile } from "node:fs/promises";
import { certificate, scratch } from "../../harness/cli.mjs";
import { freePort, until } from "../../harness/server.mjs";
import { run } from "./files.mjs";

/** The registry reads only bcrypt, which Node lacks and the system's crypt() has. */
async function bcrypt(password) {
  const setting = `$2b$04$${".".repeat(22)}`;
  return (await run("perl", ["-e", "print crypt($ARGV[0], $ARGV[1])", password, setting])).stdout;
}

export async function startRegistry() {
  const files = await scratch();
  const host = `127.0.0.1:${await freePort()}`;
  const username = "releaser";
  const password = `${randomBytes(12).toString("hex")} "$:\\`;
  const { cert, key } = await certificate(files.folder);
  await writeFile(files.file("htpasswd"), `${username}:${await bcrypt(password)}\n`);

  // Deleting is off, as in GitHub's registry.
  const settings = {
    version: "0.1",
    log: { accesslog: { disabled: true } },
    storage: { filesystem: { rootdirectory: files.file("data") } },
    http: { addr: host, tls: { certificate: cert, key } },
    auth: { htpasswd: { realm: "test", path: files.file("htpasswd") } },
  };
  await writeFile(files.file("config.yml"), JSON.stringify(settings));

  const child = spawn("docker-registry", ["serve", files.file("config.yml")], { stdio: ["ignore", "ignore", "pipe"] });
  const closed = once(child, "close");
  let log = "";
  child.stderr.on("data", (data) => (log += data));
  await until("the registry", () => {
    assert.equal(child.exitCode, null, log);
    return log.includes("listening on");
  });

  const auth = Buffer.from(`${username}:${password}`).toString("base64");
  await mkdir(files.file("client"));
  await writeFile(files.file("client/config.json"), JSON.stringify({ auths: { [host]: { auth } } }));

  return {
    host,
    username,
    password,
    /** With these variables, a client trusts the certificate. */
    trust: { SSL_CERT_FILE: cert },
    /** With these variables, oras and helm are signed in. */
    signedIn: { DOCKER_CONFIG: files.file("client"), HELM_REGISTRY_CONFIG: files.file("client/config.json") },
    async stop() {
      child.kill();
      await closed;
      await files.remove();
    },
  };
}
