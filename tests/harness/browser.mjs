// A real browser: the Chromium on the PATH, driven by Playwright.

import { existsSync } from "node:fs";
import path from "node:path";
import { chromium } from "playwright-core";

/** The headless shell needs half the CPU of the whole browser. */
const NAMES = ["chromium-headless-shell", "chromium", "chromium-browser"];

/** Starts a headless browser; the caller closes it. Each `newPage()` has cookies and storage of its own. */
export function launchBrowser() {
  const candidates = NAMES.flatMap((name) =>
    process.env.PATH.split(path.delimiter).map((folder) => path.join(folder, name)),
  );
  const executablePath = candidates.find((candidate) => existsSync(candidate));
  if (!executablePath) throw new Error("no chromium on the PATH: scripts/test installs it");
  // Tests talk to this machine alone, whatever the browser would like to fetch for itself.
  const args = [
    "--disable-gpu",
    "--disable-quic",
    "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1, EXCLUDE localhost",
  ];
  return chromium.launch({ executablePath, args });
}
