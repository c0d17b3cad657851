// A database file in memory that knows which of its pages have changed.

export const PAGE_BYTES = 4_096;
const PAGES_PER_FRAME = 512;

export class PageFile {
  readonly #pages: (Buffer | undefined)[] = [];
  readonly #changed = new Set<number>();
  #isTruncated = false;

  get bytes(): number {
    return this.#pages.length * PAGE_BYTES;
  }

  get isChanged(): boolean {
    return this.#changed.size > 0 || this.#isTruncated;
  }

  /** Takes stored pages, and returns how many they were. */
  load(size: number, put: Record<string, string>): number {
    const entries = Object.entries(put);
    this.#pages.length = size;
    for (const [number, page] of entries) this.#pages[Number(number)] = Buffer.from(page, "base64");
    return entries.length;
  }

  /** @internal */
  loadPage(number: number, page: Buffer): void {
    this.#pages[number] = page;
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
    this.#isTruncated ||= bytes !== this.bytes;
    this.#pages.length = bytes / PAGE_BYTES;
  }

  /** @internal The pages that have changed since the last call, with their numbers. */
  takeChanges(): [number, Buffer][] {
    const numbers = [...this.#changed].filter((number) => this.#pages[number]);
    this.#changed.clear();
    this.#isTruncated = false;
    return numbers.map((number) => [number, this.#pages[number]!]);
  }

  /** The same as the fields of `pages` frames. */
  *takeFrames(): Generator<string> {
    const changes = this.takeChanges();
    do {
      const put = changes.splice(0, PAGES_PER_FRAME).map(([number, page]) => `"${number}":"${page.toString("base64")}"`);
      yield `"size":${this.#pages.length},"put":{${put.join()}},"more":${changes.length > 0}`;
    } while (changes.length > 0);
  }
}
