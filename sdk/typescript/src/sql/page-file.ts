// A database file in memory that knows which of its pages have changed.

export const PAGE_BYTES = 4_096;
export const PAGES_MAX = 2_560;
const PAGES_PER_FRAME = 512;

export class PageFile {
  readonly #pages: (Buffer | undefined)[] = [];
  readonly #changed = new Set<number>();

  get bytes(): number {
    return this.#pages.length * PAGE_BYTES;
  }

  /** The first page holds the file's size, so there is no change without a changed page. */
  get isChanged(): boolean {
    return this.#changed.size > 0;
  }

  /** Takes stored pages, and returns how many they were. */
  load(size: number, put: Record<string, string>): number {
    const entries = Object.entries(put);
    this.#pages.length = size;
    for (const [number, page] of entries) this.#pages[Number(number)] = Buffer.from(page, "base64");
    return entries.length;
  }

  /** SQLite reads within one page. Returns false beyond the end. */
  read(target: Uint8Array, offset: number): boolean {
    const page = this.#pages[Math.floor(offset / PAGE_BYTES)];
    if (page) page.copy(target, 0, offset % PAGE_BYTES);
    else target.fill(0);
    return offset < this.bytes;
  }

  /** SQLite writes whole pages. */
  write(page: Uint8Array, offset: number): void {
    const number = offset / PAGE_BYTES;
    if (this.#pages[number]?.equals(page)) return;
    this.#pages[number] = Buffer.from(page);
    this.#changed.add(number);
  }

  truncate(bytes: number): void {
    this.#pages.length = bytes / PAGE_BYTES;
  }

  /** The fields of the `pages` frames that bring Muster up to date. */
  takeChanges(): object[] {
    const numbers = [...this.#changed].filter((number) => this.#pages[number]);
    this.#changed.clear();
    const frames = [];
    while (numbers.length > 0) {
      const put = Object.fromEntries(numbers.splice(0, PAGES_PER_FRAME).map((number) => [number, this.#pages[number]?.toString("base64")]));
      frames.push({ size: this.#pages.length, put, more: numbers.length > 0 });
    }
    return frames;
  }
}
