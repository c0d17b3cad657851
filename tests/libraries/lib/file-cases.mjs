// How every library uploads, reads and shows files, and which of them a history loads.

import assert from "node:assert/strict";
import { randomBytes } from "node:crypto";
import { once } from "node:events";
import { readdir, readFile, writeFile } from "node:fs/promises";
import http from "node:http";
import { answer, failureOf, partsOf, warningsOf } from "./project.mjs";

const MIB = 1024 * 1024;
const NAME = 'é "a"/b&c=\n.CSV';
const MISSING = "muster:file:00000000-0000-4000-8000-000000000000";

const inline = (text) => ({
  type: "file",
  url: `data:text/plain;base64,${Buffer.from(text).toString("base64")}`,
  media_type: "text/plain",
});

/** It cuts the first upload and the first two downloads short, and ignores the range of the second. */
async function cuttingProxy(project) {
  const [ranges, uploads] = [[], []];
  const proxy = http.createServer((request, response) => {
    const isDownload = /\/files\/[^/]+$/.test(request.url);
    const number = isDownload ? ranges.push(request.headers.range) : 0;
    if (request.url.includes("/files?") && uploads.push(request.url) === 1)
      return request.once("data", () => request.socket.destroy());
    if (number === 2) delete request.headers.range;
    const { method, headers } = request;
    const forwarded = http.request(project.server.url + request.url, { method, headers }, async (answered) => {
      const body = Buffer.concat(await answered.toArray());
      // Without a length, only the file's size tells that something is missing.
      response.writeHead(answered.statusCode, { "content-type": answered.headers["content-type"] });
      response.end(number === 1 || number === 2 ? body.subarray(0, number * 100_000) : body);
    });
    request.pipe(forwarded);
  });
  await once(proxy.listen(0, "127.0.0.1"), "listening");
  project.t.after(() => proxy.close().closeAllConnections());
  return { url: `http://127.0.0.1:${proxy.address().port}`, ranges, uploads };
}

export const FILE_CASES = {
  async "a handler reads its files, hands one to a child, and shows one once although a replay makes it anew"(
    projects,
  ) {
    const project = await projects.withWorker({ slots: 1 });
    const stored = await project.client.upload("a,b", { name: NAME });
    const long = "x".repeat(20_000);
    const script = [
      ["files"],
      ["readAll"],
      ["try", [["read", "https://muster.invalid/a.pdf"]]],
      ["fileUrl"],
      ["file", "report", "made in attempt"],
      ["handOn", "draft", "handed on in attempt"],
      ["fields"],
    ];
    const files = [stored, inline("small"), inline(long)];
    const task = await project.submit(script, { conversation: "read", files });
    const [given, texts, refusal, address, report, [handedOn], [, attempt]] = await task.result();
    assert.ok(attempt > 1, "the child has needed the only slot");
    assert.deepEqual(given.slice(0, 2), [stored, { ...files[1], name: "" }]);
    assert.equal(given[2].url, `muster:file:${given[2].id}`);
    assert.deepEqual(texts, ["a,b", "small", long]);
    assert.match(refusal, /Muster fetches no links/);
    assert.equal(await (await fetch(address)).text(), "a,b");
    assert.equal(handedOn, "handed on in attempt 1");
    const { id, ...part } = report;
    const described = { name: "report-1.txt", media_type: "text/plain", size: 17 };
    assert.deepEqual(part, { type: "file", url: `muster:file:${id}`, ...described });
    assert.deepEqual(
      (await partsOf(task, "file")).map(({ seq: _, ...shown }) => shown),
      [part],
    );
    assert.equal(Buffer.from(await project.client.read(report)).toString(), "made in attempt 1");
  },

  async "a retry shows the file that the failed task has made"(projects) {
    const project = await projects.withWorker();
    const task = await project.submit([
      ["file", "report", "made"],
      ["once", "failure", [["fatal", "no"]]],
      ["ask", "Done?"],
    ]);
    await failureOf(task);
    const retry = await task.retry();
    await answer(retry, "yes");
    const [report] = await retry.result();
    assert.deepEqual(
      (await partsOf(retry, "file")).map(({ url }) => url),
      [report.url],
    );
    assert.deepEqual(
      (await project.get(`/tasks/${retry.id}/files`)).map(({ id }) => id),
      [report.id],
    );
  },

  async "a history loads the newest files that fit its budget, and names the others"(projects) {
    const project = await projects.withWorker();
    const png = (bytes) => Buffer.concat([Buffer.from("\x89PNG", "latin1"), Buffer.alloc(bytes - 4)]);
    const upload = (content, name) => project.client.upload(content, { name });
    const [text, old, image] = await Promise.all([
      upload("a,b", "a.csv"),
      upload(png(20 * MIB - 50), "old.png"),
      upload(png(99), "new.png"),
    ]);
    // The budget must not believe a part's size.
    await (await project.submit([], { conversation: "loaded", files: [text, { ...old, size: 1 }] })).result();
    // A history with references must not silence the warning about a later history.
    const script = ["reference", "content", "url"].map((mode) => ["attachments", mode]);
    const task = await project.submit(script, { conversation: "loaded", files: [image] });
    const [reference, content, signed] = await task.result();
    const urlsOf = ({ urls }) => urls.map(([url]) => url);
    const csv = "data:text/csv;base64,YSxi";
    assert.deepEqual(urlsOf(content), [csv, old.url, `data:image/png;base64,${png(99).toString("base64")}`]);
    const said = `[File a.csv (text/csv)]\na,b\n[End of file]\n\n[File old.png (image/png) at ${old.url}, not shown]`;
    assert.ok(content.texts[0].includes(said), content.texts[0]);
    assert.deepEqual(urlsOf(reference), [text.url, old.url, image.url]);
    assert.equal(urlsOf(signed)[0], csv);
    assert.deepEqual(Buffer.from(await (await fetch(urlsOf(signed)[2])).arrayBuffer()), png(99));
    assert.deepEqual(await warningsOf(task), ["history_shortened"]);
  },

  async "an attachment that a message list leaves out gives a warning, unless it is meant for a tool"(projects) {
    const project = await projects.withWorker();
    for (const [name, mediaType, mode, expected] of [
      ["photo.heic", "image/heic", "content", ["history_shortened"]],
      ["photo.heic", "image/heic", "reference", []],
      ["data.zip", "application/zip", "content", []],
    ]) {
      const file = await project.client.upload(Buffer.alloc(8), { name, mediaType });
      const task = await project.submit([["attachments", mode]], { files: [file] });
      await task.result();
      assert.deepEqual(await warningsOf(task), expected, `${name} as ${mode}`);
    }
  },
};

export const FILE_CALLER_CASES = {
  async "a caller uploads bytes, a path and a stream, and its cut transfers go on"(projects) {
    const project = await projects.withWorker();
    const content = randomBytes(300_000).toString("hex");
    await writeFile(project.home.file("big.txt"), content);
    await writeFile(project.home.file("empty"), "");
    const proxy = await cuttingProxy(project);
    const [ofStream, ofPath, ofBytes, empty] = await project.caller(
      [
        ["upload", "stream", "big.txt", "big.txt"],
        ["upload", "path", "big.txt"],
        ["upload", "bytes", "big.txt", NAME],
        ["upload", "path", "empty"],
      ],
      { MUSTER_URL: proxy.url },
    );
    const { id } = ofPath;
    const described = { name: "big.txt", media_type: "text/plain", size: content.length };
    assert.deepEqual(ofPath, { type: "file", id, url: `muster:file:${id}`, ...described });
    assert.deepEqual([ofStream, proxy.uploads.length], [ofPath, 5]);
    assert.deepEqual([ofBytes.name, ofBytes.media_type, empty.size], [NAME, "text/csv", 0]);
    const options = [["readAll"]];
    const [, nothing, missing, address, ofTask, ofTurn] = await project.caller(
      [
        ["download", ofPath.url, "copy.txt"],
        ["read", empty.id],
        ["download", MISSING, "missing.txt"],
        ["fileUrl", ofPath.url],
        ["attach", "a task", [empty, inline("b")], { options }],
        ["attach", "a turn", [empty, inline("b")], { options, conversation: "c" }],
      ],
      { MUSTER_URL: proxy.url },
    );
    assert.equal(await readFile(project.home.file("copy.txt"), "utf8"), content);
    assert.deepEqual(proxy.ranges, [undefined, "bytes=100000-", "bytes=200000-"]);
    assert.deepEqual([nothing, missing, ofTask, ofTurn], ["", { error: "not_found" }, ["", "b"], ["", "b"]]);
    assert.deepEqual((await readdir(project.home.folder)).sort(), [".env", "big.txt", "copy.txt", "empty"]);
    assert.equal(await (await fetch(address)).text(), content);
  },
};
