// Loads that are long by nature have two sizes, with the same assertions.

export const IS_FULL_SIZE = Boolean(process.env.TEST_FULL_SIZE);

/** `short` in scripts/test, and `full` in `scripts/chaos full-size`, which runs every file of tests that imports this. */
export const sized = (short, full) => (IS_FULL_SIZE ? full : short);
