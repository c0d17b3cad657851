// Notices a step's mock whose name is misspelt or outdated, so that the real function runs instead.

const LISTED_MAX = 10;

export type StepMock = (...args: unknown[]) => unknown;

/** The mocks of one worker. They remember which steps the worker has looked up. */
export class StepMocks extends Map<string, StepMock> {
  readonly used = new Set<string>();
  readonly missing = new Set<string>();

  override get(name: string): StepMock | undefined {
    (this.has(name) ? this.used : this.missing).add(name);
    return super.get(name);
  }
}

function listed(names: string[]): string {
  const quoted = names.toSorted().map((name) => `'${name}'`);
  return quoted.slice(0, LISTED_MAX).join(", ") + (names.length > LISTED_MAX ? ", ..." : "");
}

/** Reports the mocks that no worker used, but only if their worker has reached a step without a mock. */
export function reportUnusedMocks(allMocks: StepMocks[]): void {
  const used = new Set(allMocks.flatMap((mocks) => [...mocks.used]));
  for (const mocks of allMocks) {
    const unused = [...mocks.keys()].filter((name) => !used.has(name));
    if (unused.length === 0 || mocks.missing.size === 0) continue;

    console.warn(
      `No step used the mocks ${listed(unused)}, and the steps ${listed([...mocks.missing])} had no mock. Check the ` +
        "names in `steps`, because a step without a mock runs its real function.",
    );
  }
}
