// File system access for uploads and downloads, in runtimes that have a file system.

import { randomUUID } from "node:crypto";
import fs from "node:fs";
import { mkdtemp, rename, rm, stat, writeFile } from "node:fs/promises";
import { tmpdir } from "node:os";
import { dirname, join } from "node:path";
import type { Disk } from "../http/runtime-interfaces.js";

async function open(path: string): Promise<Blob> {
  // The path is checked first, because `openAsBlob` does not say why it fails, and treats a pipe as an empty file.
  if (!(await stat(path)).isFile()) {
    throw new TypeError(`${path} is not a regular file: open it as a stream, and pass the stream`);
  }
  return fs.openAsBlob(path);
}

export const disk: Disk | undefined = {
  open,

  async spool(pieces, use) {
    const folder = await mkdtemp(join(tmpdir(), "muster-"));
    try {
      await writeFile(join(folder, "upload"), pieces);
      return await use(await open(join(folder, "upload")));
    } finally {
      await rm(folder, { recursive: true, force: true });
    }
  },

  async write(path, pieces) {
    const temporaryPath = join(dirname(path), `.muster-${randomUUID()}`);
    try {
      await writeFile(temporaryPath, pieces, { flag: "wx" });
      await rename(temporaryPath, path);
    } finally {
      await rm(temporaryPath, { force: true });
    }
  },
};
