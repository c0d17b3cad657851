// Uploads and downloads, and what a failed one leaves behind.

import assert from "node:assert/strict";
import { randomBytes } from "node:crypto";
import { describe, test } from "node:test";
import { muster, scratch } from "../harness/cli.mjs";
import { appFor, DAY_MS } from "../harness/conversations.mjs";
import { Files, KIB, MIB, rowCount, sha256 } from "../harness/files.mjs";
import { onQueues } from "../harness/queues.mjs";
import { Server, until } from "../harness/server.mjs";
import { cut, idIn, urlOf } from "../harness/stored.mjs";

const [BYTES_MAX, HOUR_MS] = [MIB, 3_600_000];

describe("a file", () => {
  // The job for files runs as often as that for tasks.
  const world = onQueues([`limits.file_bytes_max=${BYTES_MAX}`, "tasks.retention_ms=2s"]);
  const filesOf = async () => new Files(world.server, (await world.fleet()).client);
  const counts = async () => [await rowCount(world.server, "files"), await rowCount(world.server, "file_pieces")];
  const reaches = (expected) => until(`${expected} rows`, async () => String(await counts()) === String(expected));

  // First, since an end user's token does not follow the node's clock.
  test("counts towards its end user's share, until it is deleted", async () => {
    const fleet = await world.fleet();
    const app = await appFor(fleet, { stored_bytes_max: MIB });
    const ada = new Files(world.server, app.user("ada"));
    const first = await ada.upload(randomBytes(600 * KIB));
    const refused = ada.begin(600 * KIB);
    assert.equal(await refused.answered, 409);
    refused.destroy();
    assert.equal((await ada.ask("DELETE", `/${first.id}`)).status, 200);
    const isTaken = async () => (await ada.tryUpload(randomBytes(600 * KIB))).status === 201;
    await until("there is room", isTaken);
    await world.server.ok("DELETE", "/api/v1/external-clients/ada", { key: fleet.client.key });
  });

  test("that is cut off, too large or left by a killed node leaves no row", async () => {
    const files = await filesOf();
    const halfSent = async () => {
      const upload = files.begin(BYTES_MAX);
      upload.write(randomBytes(600 * KIB));
      await reaches([1, 2]);
      return upload;
    };
    (await halfSent()).destroy();
    await reaches([0, 0]);

    const declared = files.begin(BYTES_MAX + 1);
    assert.equal(await declared.answered, 413, "before any byte of the body");
    declared.destroy();
    const undeclared = files.begin().end(randomBytes(BYTES_MAX + 1));
    assert.equal(await undeclared.answered, 413);
    assert.deepEqual(await counts(), [0, 0]);

    await halfSent();
    await world.server.kill();
    await world.server.startAgain();
    assert.deepEqual(await counts(), [1, 2]);
    await world.advance(HOUR_MS);
    await reaches([0, 0]);
  });

  test("that no task holds goes after a day, counted from its latest upload", async () => {
    const [files, bytes] = [await filesOf(), randomBytes(10)];
    const [again, once] = [await files.upload(bytes), await files.upload(bytes, { name: "other" })];
    await world.advance(DAY_MS - HOUR_MS);
    assert.deepEqual(await files.upload(bytes), again);
    await world.advance(HOUR_MS);
    await reaches([1, 1]);
    assert.deepEqual([await files.status(again), await files.status(once)], [200, 404]);
    await world.advance(DAY_MS);
    await reaches([0, 0]);
  });

  test("comes back byte for byte, whole and in ranges", async () => {
    const files = await filesOf();
    // A JSON body would lose this mark, and be read as UTF-16.
    const bytes = Buffer.concat([Buffer.from([0xff, 0xfe]), randomBytes(BYTES_MAX - 2)]);
    const file = await files.upload(bytes, { type: "application/json" });
    assert.deepEqual([file.size, file.sha256, file.url], [BYTES_MAX, sha256(bytes), `muster:file:${file.id}`]);
    assert.equal(sha256(await files.read(file)), file.sha256);
    for (const [range, first, end] of [
      ["0-0", 0, 1],
      [`${256 * KIB - 1}-${512 * KIB}`, 256 * KIB - 1, 512 * KIB + 1],
      ["-5", BYTES_MAX - 5, BYTES_MAX],
    ]) {
      const response = await files.fetch(file, { headers: { range: `bytes=${range}` } });
      assert.equal(response.status, 206);
      assert.equal(response.headers.get("content-range"), `bytes ${first}-${end - 1}/${BYTES_MAX}`);
      assert.ok(bytes.subarray(first, end).equals(Buffer.from(await response.arrayBuffer())), range);
    }
    const statusWith = async (headers) => (await files.fetch(file, { method: "HEAD", headers })).status;
    assert.equal(await statusWith({ range: `bytes=${BYTES_MAX}-` }), 416);
    assert.equal(await statusWith({ "if-none-match": `"${file.sha256}"` }), 304);
    assert.equal(await statusWith({ range: "bytes=1-", "if-range": '"other"' }), 200);
    assert.equal((await files.read(await files.upload(""))).length, 0);
  });

  test("answers unusual ranges and conditions as RFC 9110 specifies", async () => {
    const files = await filesOf();
    const [five, empty] = [await files.upload("12345"), await files.upload("")];
    const huge = "9".repeat(30);
    for (const [file, headers, ...expected] of [
      [five, { range: "bytes=5-" }, 416, "bytes */5"],
      [five, { range: `bytes=${huge}-` }, 416, "bytes */5"],
      [five, { range: `bytes=1-${huge}` }, 206, "bytes 1-4/5"],
      [five, { range: "Bytes=1-2" }, 206, "bytes 1-2/5"],
      [five, { "if-none-match": "*" }, 304, null],
      [empty, { range: "bytes=0-" }, 416, "bytes */0"],
      [empty, { range: "bytes=-1" }, 200, null],
    ]) {
      for (const response of [
        await files.fetch(file, { headers }),
        await fetch(await files.signed(file), { headers }),
      ]) {
        await response.arrayBuffer();
        assert.deepEqual([response.status, response.headers.get("content-range")], expected, JSON.stringify(headers));
      }
    }
  });

  test("keeps any name as text, and is refused in a wrapping", async () => {
    const files = await filesOf();
    for (const name of ['Grüße "世界" 🌍.pdf', "../a/b\\c.pdf", "a\r\nset-cookie: b.pdf", `${"長".repeat(900)}.pdf`]) {
      const file = await files.upload("x", { name });
      assert.equal(file.name, name);
      const { headers } = await files.fetch(file);
      const offered = decodeURIComponent(headers.get("content-disposition").split("UTF-8''")[1]);
      assert.match(offered, /^[^/\\\r\n]{1,201}\.pdf$/u);
      assert.equal(headers.get("set-cookie"), null);
    }
    for (const wrapped of [{ type: "multipart/form-data; boundary=x" }, { headers: { "content-encoding": "gzip" } }])
      assert.equal((await files.tryUpload("x", wrapped)).status, 415);
  });

  test("is read at a signed address without a credential, until that expires", async () => {
    const files = await filesOf();
    const [file, other] = [await files.upload("secret"), await files.upload("other")];
    const url = await files.signed(file, { expires_in_ms: HOUR_MS });
    assert.equal(await (await fetch(url)).text(), "secret");
    assert.equal((await fetch(url.replace(file.id, other.id))).status, 404);
    await world.advance(HOUR_MS);
    assert.equal((await fetch(url)).status, 403);
  });

  test("that is damaged is never given as whole", async () => {
    const files = await filesOf();
    const file = await files.upload(randomBytes(300 * KIB));
    await cut(world.server, "file_pieces", "data", `file = ${idIn(world.server, file)} AND number = 1`);
    await assert.rejects(files.read(file), TypeError);
    const rest = await files.ask("GET", `/${file.id}`, { headers: { range: "bytes=-1" } });
    assert.equal(rest.error.code, "FILE_DAMAGED");
  });

  test("is whole after a backup and a restore, or after a copy from PostgreSQL", async (t) => {
    const [files, folder, url] = [await filesOf(), await scratch(), urlOf(world.server)];
    const file = await files.upload(randomBytes(BYTES_MAX));
    await world.server.stop();
    const commands = url
      ? [["store", "copy", "--from", url, "--to", folder.file("copy")]]
      : [
          ["backup", folder.file("backup"), "--data-dir", world.server.dataDir],
          ["restore", folder.file("backup"), "--data-dir", folder.file("copy")],
        ];
    for (const command of commands) {
      const { code, stderr } = await muster(command);
      assert.equal(code, 0, stderr);
    }
    const server = await Server.start({ dataDir: folder.file("copy"), env: { MUSTER_STORE_URL: undefined } });
    t.after(() => server.end().then(folder.remove));
    assert.equal(sha256(await new Files(server, files.who).read(file)), file.sha256);
  });
});
