// The archives in releases/. Each has what a release stored in both databases, and what it answered about that.

import { readdirSync } from "node:fs";
import path from "node:path";

/** The only release whose API, library and deployment files are tested against today's. */
export const PREVIOUS_RELEASE = "339bff3";

const FOLDER = path.join(import.meta.dirname, "releases");

export const ARCHIVES = readdirSync(FOLDER).map((file) => path.basename(file, ".tar.gz"));

export const archiveOf = (name) => path.join(FOLDER, `${name}.tar.gz`);
