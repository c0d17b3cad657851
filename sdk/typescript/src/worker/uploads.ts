// The steps that store a handler's files.

import { partOf, type StoredFile } from "../client/file-values.js";
import { type FileData, nameOf, Transfers, type UploadOptions } from "../client/transfers.js";
import type { Part } from "../client/values.js";
import type { Attempt } from "./attempt.js";
import { libraryStep } from "./steps.js";

export const transfersOf = (attempt: Attempt): Transfers => new Transfers(attempt.api, attempt.task.id);

/** The content is no argument of the step, since a replay may make it anew, with another time in it. */
export async function upload(
  attempt: Attempt,
  data: FileData,
  options: UploadOptions,
  isShown: boolean,
): Promise<StoredFile> {
  const name = nameOf(data, options.name);

  async function store(): Promise<StoredFile> {
    const file = await transfersOf(attempt).upload(data, options);
    if (isShown) await attempt.write(partOf(file) as Part);
    return file;
  }

  return (await libraryStep(attempt, { name: isShown ? "write a file" : "upload a file" }, store, [
    name,
  ])) as StoredFile;
}
