// `muster config`: how the file, variables and flags combine, and what they refuse.

import assert from "node:assert/strict";
import { readFile, writeFile } from "node:fs/promises";
import path from "node:path";
import { after, test } from "node:test";
import { filesIn, muster, scratch } from "../harness/cli.mjs";
import { inRepository } from "../harness/manual.mjs";
import { freePort } from "../harness/server.mjs";

const docs = (name) => readFile(inRepository(`docs/${name}`), "utf8");

const files = await scratch();
after(() => files.remove());

/** The setting of a name in what `muster config` prints. */
function setting(toml, name) {
  const [section, key] = name.split(".");
  let current = "";
  for (const line of toml.split("\n")) {
    if (line.startsWith("[")) current = line.slice(1, -1);
    else if (current === section && line.startsWith(`${key} = `)) return JSON.parse(line.slice(key.length + 3));
  }
  return undefined;
}

const config = (args = [], env = {}) => muster(["config", ...args], { env });

test("variables override the file, and flags override both", async () => {
  await writeFile(
    files.file("layers.toml"),
    '[log]\nlevel = "warn"\n[stream]\nack = "memory"\n[limits]\nmessage_bytes_max = 2048\nhttp_headers_max = 20\n[limits.joins_per_agent]\ntokens = 1\nperiod_ms = 2\nburst = 3\n',
  );
  const file = ["--config", files.file("layers.toml")];
  const env = { MUSTER_LIMITS_MESSAGE_BYTES_MAX: "4096", MUSTER_LIMITS_HTTP_HEADERS_MAX: "30" };
  const { code, stdout, stderr } = await config([...file, "--set", "limits.http_headers_max=40"], env);
  assert.equal(code, 0, stderr);
  assert.equal(setting(stdout, "log.level"), "warn", "only in the file");
  assert.equal(setting(stdout, "stream.ack"), "memory");
  assert.equal(setting(stdout, "limits.message_bytes_max"), 4096, "a variable over the file");
  assert.equal(setting(stdout, "limits.http_headers_max"), 40, "a flag over both");
  assert.match(stdout, /\[limits\.joins_per_agent\]\ntokens = 1\nperiod_ms = 2\nburst = 3/);
  assert.equal(setting(stdout, "drain.timeout_ms"), 10_000, "the rest as by default");
  const byVariable = await config([], { ...env, MUSTER_CONFIG: files.file("layers.toml") });
  assert.equal(setting(byVariable.stdout, "log.level"), "warn", "the file may be named by a variable");
  assert.equal(setting(byVariable.stdout, "limits.http_headers_max"), 30);
});

test("the short flags are settings too", async () => {
  const { stdout } = await config([
    "--listen",
    "127.0.0.1:5",
    "--data-dir",
    "a b",
    "--set",
    'http.origins=["https://x.example"]',
    "--set",
    "log.format=text",
  ]);
  assert.equal(setting(stdout, "http.listen"), "127.0.0.1:5");
  assert.equal(setting(stdout, "store.data_dir"), "a b");
  assert.deepEqual(setting(stdout, "http.origins"), ["https://x.example"]);
  assert.equal(setting(stdout, "log.format"), "text");
});

test("the defaults are those of the document, and what is printed can be read again", async () => {
  const { stdout } = await config();
  const [, documented] = (await docs("configuration.md")).match(/```toml\n([^]*?)```/);
  assert.equal(stdout.trim(), documented.trim());
  await writeFile(files.file("again.toml"), stdout);
  const again = await config(["--config", files.file("again.toml")]);
  assert.equal(again.stdout, stdout, again.stderr);
});

test("an unknown or invalid setting is refused by name, in a file, a variable or a flag", async () => {
  const written = {
    "section.toml": ["[htttp]\nlisten = 'x'", "htttp"],
    "key.toml": ["[http]\nlissten = 'x'", "lissten"],
    "top.toml": ["listen = 'x'", "listen"],
    "rate.toml": ["[limits.joins_per_agent]\ntokens = 1\nperiod_ms = 1\nburst = 1\nextra = 1", "extra"],
    "half.toml": ["[limits.joins_per_agent]\ntokens = 1", "period_ms"],
    "type.toml": ["[limits]\nmessage_bytes_max = 'many'", "message_bytes_max"],
    "syntax.toml": ["[http\n", "syntax.toml"],
  };
  for (const [name, [text, named]] of Object.entries(written)) {
    await writeFile(files.file(name), text);
    const { code, stdout, stderr } = await config(["--config", files.file(name)]);
    assert.notEqual(code, 0, name);
    assert.equal(stdout, "", name);
    assert.ok(stderr.includes(named), `${name}: ${stderr}`);
  }
  const missing = await config(["--config", files.file("none.toml")]);
  assert.notEqual(missing.code, 0);
  for (const variable of ["MUSTER_HTTP_LISSTEN", "MUSTER_HTTPLISTEN", "MUSTER_ADMIN_TOKEN_"]) {
    const { code, stderr } = await config([], { [variable]: "hidden-value" });
    assert.notEqual(code, 0, variable);
    assert.ok(stderr.includes(variable) && !stderr.includes("hidden-value"), stderr);
  }
  for (const [flag, named] of [
    ["http.lissten=x", "http.lissten"],
    ["listen=x", "listen"],
    ["http=x", "http"],
    ["http.listen.x=1", "http.listen.x"],
    ["limits.message_bytes_max=-1", "message_bytes_max"],
    ["limits.message_bytes_max=1.5", "message_bytes_max"],
    ["limits.message_bytes_max=99999999999999999999", "message_bytes_max"],
    ["limits.message_bytes_max=1", "message_bytes_max"],
    ["stream.ack=never", "ack"],
    ["log.format=xml", "format"],
    ["http.tls_certificate=/only", "tls_key"],
    ['http.trusted_proxies=["nowhere"]', "trusted_proxies"],
    ["nothing", "NAME=VALUE"],
  ]) {
    const { code, stderr } = await config(["--set", flag]);
    assert.notEqual(code, 0, flag);
    assert.ok(stderr.includes(named), `${flag}: ${stderr}`);
  }
});

test("a node does not start on a configuration that is wrong", async () => {
  const folder = path.join(files.folder, "untouched");
  const { code, stderr } = await muster([
    "serve",
    "--listen",
    `127.0.0.1:${await freePort()}`,
    "--data-dir",
    folder,
    "--set",
    "http.lissten=x",
  ]);
  assert.notEqual(code, 0);
  assert.match(stderr, /http\.lissten/);
  await assert.rejects(filesIn(folder), /ENOENT/, "and makes nothing");
  const level = await muster([
    "serve",
    "--data-dir",
    folder,
    "--listen",
    `127.0.0.1:${await freePort()}`,
    "--set",
    "log.level=[[",
  ]);
  assert.notEqual(level.code, 0);
  assert.match(level.stderr, /log\.level/);
});

test("the operator's token is no setting and is not printed", async () => {
  const { code, stdout, stderr } = await config([], { MUSTER_ADMIN_TOKEN: "op_do_not_print" });
  assert.equal(code, 0);
  assert.ok(!(stdout + stderr).includes("op_do_not_print"));
  const flag = await config(["--set", "admin.token=op_do_not_print"]);
  assert.notEqual(flag.code, 0);
});
