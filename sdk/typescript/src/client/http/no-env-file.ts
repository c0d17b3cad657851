// The import `#env-file` resolves to this file in browsers and edge runtimes, which have no file system.

export const readEnvFile = (): string => "";
