// A copy of a released store that no node has opened, for tests that prepare it with SQL and then migrate it.

import assert from "node:assert/strict";
import { readFile } from "node:fs/promises";
import path from "node:path";
import { clockAt } from "../../compat/clock.mjs";
import { copyOfStore, startOn, unpack } from "../../compat/store.mjs";
import { muster } from "../../harness/cli.mjs";
import { inRepository } from "../../harness/manual.mjs";
import { query } from "../../harness/stored.mjs";

export class ReleasedStore {
  static async of(release) {
    const store = new ReleasedStore();
    store.archive = await unpack(inRepository(`tests/compat/releases/${release}.tar.gz`));
    const { url, dataDir } = await copyOfStore(store.archive.root);
    store.recorded = path.join(store.archive.root, url ? "postgres" : "sqlite");
    store.url = url;
    // With these two, the store passes for a node in `harness/stored.mjs`.
    store.dataDir = dataDir;
    store.launch = { env: url ? { MUSTER_STORE_URL: url } : { MUSTER_STORE_DATA_DIR: dataDir } };
    return store;
  }

  sql(text) {
    return query(this, text);
  }

  /** An SQL expression for the bytes of a text, which is SQL too. */
  bytes(text) {
    return this.url ? `convert_to(${text}, 'UTF8')` : `CAST(${text} AS BLOB)`;
  }

  async version() {
    return Number(await this.sql(this.url ? "SELECT max(version) FROM muster_schema" : "PRAGMA user_version"));
  }

  /** What the release left unfinished, by the subject of its story. */
  async unfinished() {
    return JSON.parse(await readFile(path.join(this.recorded, "unfinished.json"), "utf8"));
  }

  command(words, { at } = {}) {
    return muster(words, { env: { ...this.launch.env, MUSTER_HTTP_LISTEN: "127.0.0.1:0", ...(at && clockAt(at)) } });
  }

  /** Runs `muster migrate`, and returns its log. */
  async migrate(options) {
    const { code, stderr } = await this.command(["migrate"], options);
    assert.equal(code, 0, stderr);
    return stderr;
  }

  /** Starts a node, which ends with the test. */
  async open(t) {
    const opened = await startOn(this.recorded, this);
    t.after(() => opened.server.end());
    return opened;
  }

  remove() {
    return this.archive.remove();
  }
}
