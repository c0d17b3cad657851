// The names of classes and instances.

/**
 * Converts a class name to its form in URLs, such as `ChatAgent` to `chat-agent`. It must match the rule that clients
 * use.
 */
export function toKebabCase(name: string): string {
  if (name === name.toUpperCase() && name !== name.toLowerCase()) return name.toLowerCase().replaceAll("_", "-");
  const dashed = name.replaceAll(/[A-Z]/g, (letter) => `-${letter.toLowerCase()}`);
  return dashed.replace(/^-/, "").replaceAll("_", "-").replace(/-$/, "");
}

/**
 * Identifies an instance, like a Durable Object id on Cloudflare. In Muster, the id contains only the instance name.
 */
export class AgentId {
  constructor(readonly name: string) {}

  /** Returns the instance name. */
  toString(): string {
    return this.name;
  }
}
