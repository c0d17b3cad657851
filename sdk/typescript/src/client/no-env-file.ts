// What `#env-file` is in browsers and edge runtimes, which have no files.

export const readEnvFile = (): string => "";
