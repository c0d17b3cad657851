// Settings as people write them, keep them in files and hand them on.

import assert from "node:assert/strict";
import { existsSync } from "node:fs";
import { writeFile } from "node:fs/promises";
import { after, before, describe, test } from "node:test";
import { muster, scratch } from "../harness/cli.mjs";
import { Server } from "../harness/server.mjs";

/** The configuration that comes out, or why there is none. */
async function configured(env = {}, args = []) {
  const { code, stdout, stderr } = await muster(["config", ...args], { env });
  return code === 0 ? stdout : `refused: ${stderr}`;
}

test("variables mean the same with the line ends, blanks and quotes that files of variables leave", async () => {
  for (const [first, last] of [
    ["", ""],
    ["", "\r"],
    [" ", " \n"],
    ['"', '"'],
    ["'", "'\r"],
    ['"', '"\r\n'],
  ]) {
    const as = (text) => `${first}${text}${last}`;
    const env = {
      MUSTER_STORE_DATA_DIR: as("/data"),
      MUSTER_CLUSTER_NODE: as("1"),
      MUSTER_LOG_LEVEL: as("Warn"),
      MUSTER_LOG_FORMAT: as("TEXT"),
      MUSTER_HTTP_ALLOW_PLAINTEXT: as("Yes"),
      MUSTER_DRAIN_TIMEOUT_MS: as("12s"),
      MUSTER_HTTP_ORIGINS: as("https://a.example, https://b.example"),
      MUSTER_HTTP_METRICS_LISTEN: "",
      MUSTER_CLUSTER_REDIS_URL: as(""),
    };
    const shown = await configured(env);
    for (const line of [
      'data_dir = "/data"',
      'node = "1"',
      'format = "text"',
      "allow_plaintext = true",
      "timeout_ms = 12000",
    ]) {
      assert.ok(shown.includes(`\n${line}\n`), `${JSON.stringify(as(""))}: ${line} is not in\n${shown}`);
    }
    assert.match(shown, /origins = \[\s*"https:\/\/a\.example",\s*"https:\/\/b\.example",?\s*\]/);
  }
});

test("an address of the store or a key that got lost is an error, not an empty store or plain HTTP", async () => {
  for (const empty of ["", '""', " \r"]) {
    for (const name of ["MUSTER_STORE_URL", "MUSTER_HTTP_TLS_CERTIFICATE", "MUSTER_HTTP_TLS_KEY"]) {
      assert.match(await configured({ [name]: empty }), /^refused: .*is empty/s, `${name}=${JSON.stringify(empty)}`);
    }
  }
});

test("a word in the log level that is no level is refused, and so is a duration that could mean two things", async () => {
  assert.match(await configured({ MUSTER_LOG_LEVEL: "info,sqlx" }), /refused: .*"sqlx" is not a log level/s);
  assert.match(await configured({ MUSTER_LOG_LEVEL: "info,wran" }), /refused: .*"wran" is not a log level/s);
  assert.match(await configured({ MUSTER_TASKS_RETENTION_MS: "30" }), /refused: .*tasks\.retention_ms: .* or 30d/s);
  assert.match(await configured({ MUSTER_DRAIN_TIMEOUT_MS: "1M" }), /refused: .*drain\.timeout_ms: the unit M/s);
});

test("flags take the same, and what is misspelt is refused by name", async () => {
  const shown = await configured({}, [
    "--set",
    "cluster.node=7",
    "--set",
    "http.allow_plaintext=on",
    "--set",
    "limits.http_body_bytes_max=2MiB",
  ]);
  for (const line of ['node = "7"', "allow_plaintext = true", "http_body_bytes_max = 2097152"])
    assert.ok(shown.includes(line), line);
  for (const [setting, part] of [
    ["log.level=loud", /log\.level: "loud" is not a log level\. Use off, error, warn/],
    ["http.allow_plaintext=perhaps", /allow_plaintext/],
    ["drain.timeout_ms=soon", /timeout_ms/],
  ]) {
    assert.match(await configured({}, ["--set", setting]), part);
  }
});

describe("a configuration file", () => {
  let files;
  before(async () => (files = await scratch()));
  after(() => files.remove());

  const text = '# Größe\n[log]\nlevel = "warn"\n\n[drain]\ntimeout_ms = 1234\n';
  const utf16 = (swap) => {
    const bytes = Buffer.from(`\ufeff${text}`, "utf16le");
    return swap ? bytes.swap16() : bytes;
  };
  for (const [what, bytes] of Object.entries({
    "with a byte-order mark": Buffer.from(`\ufeff${text}`),
    "with CRLF": Buffer.from(text.replaceAll("\n", "\r\n")),
    "in UTF-16": utf16(false),
    "in UTF-16 of the other order": utf16(true),
  })) {
    test(`${what} is read`, async () => {
      await writeFile(files.file("muster.toml"), bytes);
      // And its name comes out of a file with quotes and a line end.
      assert.match(await configured({ MUSTER_CONFIG: `"${files.file("muster.toml")}"\r` }), /\ntimeout_ms = 1234\n/);
    });
  }

  test("in another encoding is refused with its line", async () => {
    await writeFile(files.file("latin.toml"), Buffer.from(text, "latin1"));
    assert.match(
      await configured({}, ["--config", files.file("latin.toml")]),
      /latin\.toml: line 1: a character is not in UTF-8; save the file as UTF-8/,
    );
  });
});

test("a node that is to log warnings logs them, in any letter case and in the folder that was meant", async () => {
  const { folder, file, remove } = await scratch();
  try {
    for (const level of ["WARN", "Info"]) {
      // More than any machine lets a process open, which is worth a warning.
      const server = await Server.start({
        set: ["limits.connections_max=2000000000"],
        env: { MUSTER_LOG_LEVEL: `${level}\r` },
      });
      await server.end();
      assert.match(server.logs, /"level":"WARN"/, level);
      assert.equal(server.logs.includes('"level":"INFO"'), level === "Info", level);
    }
    const server = await Server.start({ dataDir: `${file("data")}\r` });
    await server.end();
    assert.ok(existsSync(file("data/muster.db")), `${folder} has no store`);
  } finally {
    await remove();
  }
});
