// Identifies a Cloudflare project to the Muster server, which does not let two projects share a class.

import { createHash } from "node:crypto";
import { readFileSync } from "node:fs";
import path from "node:path";
import { toKebabCase } from "../names.js";
import type { Config } from "./config.js";

/** The fields of a class's announcement that say which project it belongs to. */
export interface ProjectIdentity {
  project?: string;
  project_fingerprints?: string[];
  former_projects: string[];
}

const fingerprint = (text: string): string => `unnamed-${createHash("sha256").update(text).digest("hex").slice(0, 16)}`;

/**
 * A project without a name is recognized by its location or by its content. It can therefore be edited or moved, but if
 * both happen at once, nothing distinguishes it from another project.
 */
export function identityOf(config: Config, environment: string | undefined, storedName: string): ProjectIdentity {
  const { folder, ...portableConfig } = config;
  const entryPoint = path.resolve(folder, config.main);
  const location = fingerprint(entryPoint);

  const transfers = (config.migrations ?? []).flatMap((migration) => migration.transferred_classes ?? []);
  const formerProjects = transfers
    .filter(({ from, to }) => from === to && toKebabCase(to) === storedName)
    .map((transfer) => transfer.from_script);

  if (config.name === undefined) {
    const content = fingerprint(JSON.stringify({ ...portableConfig, main: readFileSync(entryPoint, "utf8") }));
    return { project_fingerprints: [location, content], former_projects: formerProjects };
  }

  // A project keeps its data when it is given a name. An environment is a separate project in the same location.
  if (environment === undefined) formerProjects.push(location);
  return { project: config.name, former_projects: formerProjects };
}
