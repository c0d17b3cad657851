// Loaded before each file of tests. `--test-force-exit` does not wait for queued output, so the last results could be lost.

process.stdout._handle?.setBlocking(true);
