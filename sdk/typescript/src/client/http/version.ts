// The library's side of the version check. Every request names the library's version, and the server rejects the
// request if the two versions do not work together.

import { MusterError } from "../errors.js";

/** The version in package.json, which a browser or a bundle cannot read. */
export const VERSION = "0.3.0";
export const VERSION_HEADER = { "muster-library": VERSION };
/** The codes with which the server rejects a version. Trying again does not help. */
export const VERSION_CODES = ["server_too_old", "library_too_old"];

export const isVersionError = (error: unknown): error is MusterError =>
  error instanceof MusterError && VERSION_CODES.includes(error.code);

export const versionUnknown = (url: string): MusterError =>
  new MusterError(
    `The server at ${url} does not report its version: upgrade the server to ${VERSION}, which is this library's ` +
      "version, or correct MUSTER_URL.",
    "server_too_old",
  );
