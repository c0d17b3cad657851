// Identifies a Cloudflare project to the Muster server, which does not let two projects share a class.

import { createHash } from "node:crypto";
import { readFileSync, statSync } from "node:fs";
import path from "node:path";
import { decodeText } from "../../client/files/charset.js";
import { packageNameOf, packageOf } from "../location.js";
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
 * Identifies an entry point by its place in its package, which stays the same when a deployment goes to a new folder.
 * It also tells apart two containers that both have their code in `/app`.
 */
function locationOf(entryPoint: string): string {
  const npmPackage = packageOf(path.dirname(entryPoint));
  if (!npmPackage) return fingerprint(entryPoint);
  const segments = path.relative(npmPackage.folder, entryPoint).split(path.sep);
  return fingerprint(JSON.stringify([npmPackage.name, ...segments]));
}

/** The keys by which Muster finds the data that an earlier version of this deployment has stored. */
export interface DeploymentKeys {
  /** Stays the same if the project moves. A project without a name has no such key, and gets `byLocation` instead. */
  byName: string;
  /** Stays the same if the project is renamed. */
  byLocation: string;
}

/** Each environment and each prefix is a separate deployment, with its own data. */
export function deploymentKeysOf(
  config: Config,
  { configFile, environment, prefix }: Partial<Record<"configFile" | "environment" | "prefix", string | undefined>>,
): DeploymentKeys {
  const entryPoint = path.resolve(config.folder, config.main);
  const location = locationOf(configFile === undefined ? entryPoint : path.resolve(configFile));
  const byLocation = fingerprint(JSON.stringify({ location, environment, prefix }));
  if (config.name === undefined) return { byName: byLocation, byLocation };

  const byName = fingerprint(JSON.stringify({ name: config.name, package: packageNameOf(entryPoint), prefix }));
  return { byName, byLocation };
}

/**
 * A project without a name is recognized by its location or by its content. If both change at once, nothing
 * distinguishes it from another project.
 */
export function identityOf(config: Config, environment: string | undefined, storedName: string): ProjectIdentity {
  const { folder, ...portableConfig } = config;
  const entryPoint = path.resolve(folder, config.main);
  const location = locationOf(entryPoint);

  const transfers = (config.migrations ?? []).flatMap((migration) => migration.transferred_classes ?? []);
  const formerProjects = transfers
    .filter(({ from, to }) => from === to && toKebabCase(to) === storedName)
    .map((transfer) => transfer.from_script);

  if (config.name === undefined) {
    const fingerprints = [location];
    // The bundler also accepts an entry point without its extension.
    if (statSync(entryPoint, { throwIfNoEntry: false })?.isFile()) {
      const main = decodeText(readFileSync(entryPoint));
      fingerprints.push(fingerprint(JSON.stringify({ ...portableConfig, main })));
    }
    return { project_fingerprints: fingerprints, former_projects: formerProjects };
  }

  // A project keeps its data when it is given a name. An environment is a separate project in the same location.
  if (environment === undefined) formerProjects.push(location);
  return { project: config.name, former_projects: formerProjects };
}
