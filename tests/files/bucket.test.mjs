// Files in a real S3-compatible bucket.

import assert from "node:assert/strict";
import { randomBytes } from "node:crypto";
import { after, before, describe, test } from "node:test";
import { Bucket } from "../harness/bucket.mjs";
import { Files, MIB, rowCount, sha256 } from "../harness/files.mjs";
import { Server, until } from "../harness/server.mjs";
import { query, urlOf } from "../harness/stored.mjs";

describe("with a bucket", () => {
  let [bucket, server, client, files, earlier] = [];
  const has = (count) => until(`${count} objects`, async () => (await bucket.objects()).length === count);

  async function restartWith(env) {
    await server.kill();
    server.launch.env = { ...server.launch.env, ...env };
    await server.startAgain();
  }

  before(async () => {
    // The job for files runs as often as that for tasks.
    server = await Server.start({ set: ["drills.enabled=true", "tasks.retention_ms=2s"] });
    bucket = await Bucket.start();
    client = await server.agent();
    files = new Files(server, client);
    earlier = await files.upload("from before");
    server.launch.set.push(...bucket.settings);
    await restartWith(bucket.env);
  });
  after(() => Promise.all([server?.end(), bucket?.end()]));

  test("new files are there and not in the store, earlier ones stay readable, and an erasure empties it", async () => {
    const bytes = randomBytes(5 * MIB);
    const file = await files.upload(bytes, { external_client: "ada" });
    assert.deepEqual(await bucket.objects(), [`${file.id}/0`, `${file.id}/1`, `${file.id}/2`]);
    assert.equal(await rowCount(server, "file_pieces"), 1);
    assert.equal(String(await files.read(earlier)), "from before");
    assert.equal(sha256(await files.read(file)), sha256(bytes));
    const range = await files.read(file, { headers: { range: `bytes=${2 * MIB - 2}-${2 * MIB + 1}` } });
    assert.deepEqual(range, bytes.subarray(2 * MIB - 2, 2 * MIB + 2));

    await server.ok("DELETE", "/api/v1/external-clients/ada", { key: client.key });
    assert.deepEqual(await bucket.objects(), []);
  });

  test("an upload that is cut off, or whose node is killed, leaves no object", async () => {
    const halfSent = async () => {
      const upload = files.begin(5 * MIB);
      upload.write(randomBytes(3 * MIB));
      await has(1);
      return upload;
    };
    (await halfSent()).destroy();
    await has(0);
    await halfSent();
    await restartWith({});
    await server.advanceClock(3_600_000);
    await has(0);
  });

  test("a lost object is reported", async () => {
    const file = await files.upload("soon lost");
    await bucket.remove(`${file.id}/0`);
    assert.equal((await files.ask("GET", `/${file.id}`)).error.code, "FILE_DAMAGED");
  });

  test("a wrong secret fails uploads and erasures, and the log says why without it", async () => {
    await files.upload("kept", { external_client: "ben" });
    await restartWith({ AWS_SECRET_ACCESS_KEY: "the-wrong-secret" });
    const erase = () => server.request("DELETE", "/api/v1/external-clients/ben", { key: client.key });
    assert.deepEqual([(await files.tryUpload("x")).status, (await erase()).status], [503, 503]);
    assert.match(server.logs, /the bucket returned 403 Forbidden SignatureDoesNotMatch/);
    assert.doesNotMatch(server.logs, /the-wrong-secret|X-Amz/);
    await restartWith(bucket.env);
    assert.equal((await erase()).status, 200);
    assert.deepEqual(await bucket.objects(), []);
  });

  test("a restored store warns that it may share the bucket with its original", async () => {
    const warning = /the restored store deletes files from the configured bucket/;
    assert.doesNotMatch(server.logs, warning);

    const time = Date.now().toString(16).padStart(16, "0");
    const value = urlOf(server) ? `'\\x${time}'` : `x'${time}'`;
    await query(server, `INSERT INTO meta (key, value) VALUES ('restored_at', ${value})`);
    await restartWith({});
    assert.match(server.logs, warning);
    assert.match(server.logs, /files that were uploaded after the backup are still in the bucket/);
  });
});
