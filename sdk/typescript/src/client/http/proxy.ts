// Chooses the proxy for a URL from the usual environment variables. The cases are in sdk/tests/proxies.json.
//
// The packages for this job send loopback traffic to the proxy, and do not match networks in NO_PROXY.

import { BlockList, isIP } from "node:net";
import { unescape } from "node:querystring";
import { InvalidRequest } from "../errors.js";

/** These addresses never use a proxy, because the proxy would connect to its own machine instead of this one. */
const LOCAL = "localhost,127.0.0.0/8,0.0.0.0,::1,::";

type Variables = Record<string, string | undefined>;

export interface Proxy {
  /** The proxy's origin has no credentials, so it can appear in errors. */
  origin: string;
  headers: Record<string, string>;
}

const setting = (env: Variables, name: string): string => (env[name.toLowerCase()] ?? env[name] ?? "").trim();
const withoutBrackets = (host: string): string => host.replaceAll(/^\[|\]$/g, "");
export const isTls = ({ protocol }: URL): boolean => protocol === "https:" || protocol === "wss:";
export const hostOf = ({ hostname }: URL): string => withoutBrackets(hostname);
export const portOf = (url: URL): string => url.port || (isTls(url) ? "443" : "80");

export function namesAnyProxy(env: Variables): boolean {
  return ["HTTP_PROXY", "HTTPS_PROXY", "ALL_PROXY"].some((name) => setting(env, name));
}

export function findProxy(target: URL, env: Variables): Proxy | undefined {
  const name = [isTls(target) ? "HTTPS_PROXY" : "HTTP_PROXY", "ALL_PROXY"].find((name) => setting(env, name));
  const exempt = `${LOCAL},${setting(env, "NO_PROXY")}`.toLowerCase().split(/[,\s]+/);
  const host = hostOf(target).replace(/\.$/, "");
  if (!name || exempt.some((entry) => covers(entry, host, portOf(target)))) return undefined;

  // The credentials end at the last "@", because people leave "@" and "#" in a password unescaped.
  const [, scheme = "http", credentials, address] = /^(?:(\w+):\/\/)?(?:(.*)@)?(.*)$/s.exec(setting(env, name)) ?? [];
  if (/^socks/i.test(scheme)) {
    warnAboutSocks(name);
    return undefined;
  }
  if (!/^https?$/i.test(scheme) || !URL.canParse(`${scheme}://${address}`)) {
    throw new InvalidRequest(`The proxy in ${name} must look like http://HOST:PORT.`, "invalid_url");
  }

  const { origin } = new URL(`${scheme}://${address}`);
  if (!credentials) return { origin, headers: {} };
  const login = Buffer.from(unescape(credentials.includes(":") ? credentials : `${credentials}:`));
  return { origin, headers: { "proxy-authorization": `Basic ${login.toString("base64")}` } };
}

let hasWarnedAboutSocks = false;

/** An error would break a program that inherits the variable but needs no proxy. */
function warnAboutSocks(variable: string): void {
  if (hasWarnedAboutSocks) return;
  hasWarnedAboutSocks = true;
  console.warn(
    `${variable} names a SOCKS proxy, which is not supported, so Muster connects directly. ` +
      "Use an HTTP proxy, or add the host to NO_PROXY.",
  );
}

/** Whether an entry of NO_PROXY matches this host and port. */
function covers(entry: string, host: string, port: string): boolean {
  const authority = entry.replaceAll(/^\w+:\/\/|\/$/g, "");
  const [, name = authority, onlyPort = port] = /^(\[.*\]|[^:]*):(\d+)$/.exec(authority) ?? [];
  if (onlyPort !== port) return false;

  const [address = "", prefix] = withoutBrackets(name).split("/");
  if (isIP(address)) return isInNetwork(host, address, prefix);
  const domain = name.replaceAll(/^[*.]+|\.$/g, "");
  return name === "*" || host === domain || host.endsWith(`.${domain}`);
}

function isInNetwork(host: string, address: string, prefix: string | undefined): boolean {
  const isIpv4 = isIP(address) === 4;
  const family = isIpv4 ? "ipv4" : "ipv6";
  const bits = isIpv4 ? 32 : 128;
  if (isIP(host) !== isIP(address) || !/^\d+$/.test(prefix ?? "0") || Number(prefix) > bits) return false;

  const network = new BlockList();
  network.addSubnet(address, Number(prefix ?? bits), family);
  return network.check(host, family);
}
