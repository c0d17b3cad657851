// An in-memory SQLite database file that tracks which of its pages have changed.
//
// The Muster server stores the pages. Changed pages are sent to the server in JSON messages, called frames.

export const PAGE_BYTES = 4_096;
const PAGES_PER_FRAME = 512;
/** The offset of the page count in SQLite's file header. */
const PAGE_COUNT_OFFSET = 28;

export class PageFile {
  readonly #pages: (Buffer | undefined)[] = [];
  /** The previous content of each changed page, by page number. */
  readonly #changed = new Map<number, Buffer | undefined>();
  #isTruncated = false;

  get bytes(): number {
    return this.#pages.length * PAGE_BYTES;
  }

  get isChanged(): boolean {
    return this.#changed.size > 0 || this.#isTruncated;
  }

  /** Loads stored pages, and returns how many there were. */
  load(size: number, encodedPages: Record<string, string>): number {
    const entries = Object.entries(encodedPages);
    this.#pages.length = size;
    for (const [pageNumber, page] of entries) this.#pages[Number(pageNumber)] = Buffer.from(page, "base64");
    return entries.length;
  }

  /** @internal */
  loadPage(pageNumber: number, page: Buffer): void {
    this.#pages[pageNumber] = page;
  }

  /**
   * Copies bytes into `target`. SQLite never reads across a page boundary, so one page is enough. Returns false if the
   * offset is beyond the end of the file.
   */
  read(target: Uint8Array, offset: number): boolean {
    const page = this.#pages[Math.floor(offset / PAGE_BYTES)];
    if (page) page.copy(target, 0, offset % PAGE_BYTES);
    else target.fill(0);
    return offset < this.bytes;
  }

  /** Writes one page. SQLite always writes complete pages. */
  write(page: Uint8Array, offset: number): void {
    const pageNumber = offset / PAGE_BYTES;
    if (this.#pages[pageNumber]?.equals(page)) return;
    if (!this.#changed.has(pageNumber)) this.#changed.set(pageNumber, this.#pages[pageNumber]);
    this.#pages[pageNumber] = Buffer.from(page);
  }

  truncate(bytes: number): void {
    this.#isTruncated ||= bytes !== this.bytes;
    this.#pages.length = bytes / PAGE_BYTES;
  }

  /**
   * Restores the previous content of the changed pages, and returns true. Returns false if nothing has changed. Also
   * returns false if the file was truncated, because the previous pages are then gone.
   */
  discardChanges(): boolean {
    if (this.#isTruncated || !this.isChanged) return false;
    for (const [pageNumber, before] of this.#changed) this.#pages[pageNumber] = before;
    this.#changed.clear();
    this.#pages.length = this.#pages[0]?.readUInt32BE(PAGE_COUNT_OFFSET) ?? 0;
    return true;
  }

  /** @internal The pages that have changed since the last call, with their numbers. */
  takeChanges(): [number, Buffer][] {
    const pageNumbers = [...this.#changed.keys()].filter((pageNumber) => this.#pages[pageNumber]);
    this.#changed.clear();
    this.#isTruncated = false;
    return pageNumbers.map((pageNumber) => [pageNumber, this.#pages[pageNumber]!]);
  }

  /** Like `takeChanges`, but yields the changes as the fields of `pages` frames. */
  *takeFrames(): Generator<string> {
    const changes = this.takeChanges();
    do {
      const encodedPages = changes
        .splice(0, PAGES_PER_FRAME)
        .map(([pageNumber, page]) => `"${pageNumber}":"${page.toString("base64")}"`);
      yield `"size":${this.#pages.length},"put":{${encodedPages.join()}},"more":${changes.length > 0}`;
    } while (changes.length > 0);
  }
}
