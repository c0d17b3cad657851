// Implements `task.file` and `task.upload`, which store a handler's file in a recorded step.

import { partOf, type StoredFile } from "../../client/files/file-values.js";
import { type FileData, nameOf, Transfers, UPLOAD_OPTIONS, type UploadOptions } from "../../client/files/transfers.js";
import type { Part } from "../../client/values.js";
import type { Attempt } from "../attempt/attempt.js";
import { checkOptions } from "../attempt/new-mistakes.js";
import { libraryStep } from "./steps.js";

export const transfersOf = (attempt: Attempt): Transfers => new Transfers(attempt.api, attempt.task.id);

/**
 * Uploads a file in a step. A replay matches the step by the file's name and ignores the content, because regenerated
 * content may differ, for example in a timestamp.
 */
export async function upload(
  attempt: Attempt,
  data: FileData,
  options: UploadOptions,
  addsToStream: boolean,
): Promise<StoredFile> {
  checkOptions(attempt, "an upload", options, UPLOAD_OPTIONS);
  const name = nameOf(data, options.name);

  async function store(): Promise<StoredFile> {
    const file = await transfersOf(attempt).upload(data, options);
    if (addsToStream) await attempt.write(partOf(file) as Part);
    return file;
  }

  const stepName = addsToStream ? "write a file" : "upload a file";
  return (await libraryStep(attempt, { name: stepName, reversesNothing: true }, store, [name])) as StoredFile;
}
