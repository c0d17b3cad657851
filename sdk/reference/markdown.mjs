// Lays out a library's API as Markdown. Signatures are inline code, which wraps, where a code block would scroll.

/** @import { Entry, Item, Library, Page } from "./library.js" */

/**
 * @typedef {{ name: string, entry: Entry }} Named
 * @typedef {{ title: string, note: string, index: Named[], described: Entry[] }} Section
 * @typedef {Map<string, { file: string, anchor: string }>} Places By an entry's id.
 */

const NOTICE = "This page is generated from the source code by `scripts/reference`.";
const GROUPS = { main: "Classes and functions", error: "Errors", type: "Types" };

/** @param {string} text */
const code = (text) => (text.includes("`") ? `\`\` ${text} \`\`` : `\`${text}\``);
/** @param {Entry} entry */
const usesOf = (entry) => new Set([entry, ...entry.members].flatMap(({ uses }) => uses));
/** @param {Entry} entry */
const groupOf = ({ kind }) => (kind === "error" || kind === "type" ? kind : "main");
/**
 * Not `localeCompare`, whose order depends on the machine.
 * @param {Named | Item} a
 * @param {Named | Item} b
 */
const byName = (a, b) => Number(a.name > b.name) - Number(a.name < b.name);
/** @param {(string | false)[]} blocks */
const joined = (blocks) => blocks.filter(Boolean).join("\n\n");

/** @param {Named[]} exports @param {string[]} first */
function inReadingOrder(exports, first) {
  const rank = (/** @type {Named} */ { name, entry }) =>
    first.includes(name) ? first.indexOf(name) : first.length + Object.keys(GROUPS).indexOf(groupOf(entry));
  return exports.toSorted((a, b) => rank(a) - rank(b) || byName(a, b));
}

/**
 * Adds what the page describes to `taken`.
 * @param {Library} library
 * @param {Page} page
 * @param {Set<string>} taken
 */
function sectionsOf({ modules, entries }, page, taken) {
  /** @type {Section[]} */
  const sections = page.modules.map((module) => {
    const exports = Object.entries(modules[module]).map(([name, id]) => ({ name, entry: entries[id] }));
    const index = inReadingOrder(exports, page.first).filter(({ entry }) => page.has?.(entry) ?? true);
    const described = [...new Set(index.map(({ entry }) => entry))].filter(({ id }) => !taken.has(id));
    for (const { id } of described) taken.add(id);
    return { title: code(module), note: "", index, described };
  });
  const exported = new Set(Object.values(modules).flatMap(Object.values));
  const own = sections.flatMap(({ described }) => described);
  const reached = [...own];
  // The loop also visits what it appends.
  for (const entry of reached) {
    for (const id of usesOf(entry)) {
      if (exported.has(id) || taken.has(id)) continue;
      taken.add(id);
      reached.push(entries[id]);
    }
  }
  const described = reached.slice(own.length).sort(byName);
  const note = "These types appear in the signatures above, but the library does not export them.";
  return described.length > 0 ? [...sections, { title: "Other types", note, index: [], described }] : sections;
}

/**
 * GitHub numbers the anchors of equal headings.
 * @param {Page} page
 * @param {Section[]} sections
 * @param {Places} places
 */
function addPlaces({ file }, sections, places) {
  const counts = new Map();
  for (const { id, name } of sections.flatMap(({ described }) => described)) {
    const anchor = name.toLowerCase();
    const count = counts.get(anchor) ?? 0;
    counts.set(anchor, count + 1);
    places.set(id, { file, anchor: count > 0 ? `${anchor}-${count}` : anchor });
  }
}

/** @param {Item} member */
function memberText({ kind, signatures, doc }) {
  const lines = signatures.map(code).join("<br>\n  ");
  const separator = kind === "field" ? " – " : "<br>\n  ";
  const [summary, ...details] = doc.split("\n\n");
  const item = `* ${lines}${doc && separator}${summary.replaceAll(/\s*\n\s*/g, " ")}`;
  // The site keeps paragraphs and examples inside a list item only if they are indented by four spaces.
  return joined([item, ...details.map((block) => block.replaceAll(/^/gm, "    "))]);
}

class PageWriter {
  /**
   * For each member's id, the entry under which it is described.
   * @type {Map<string, Entry>}
   */
  #owners = new Map();

  /** @param {Library} library @param {Page} page @param {Places} places */
  constructor(library, page, places) {
    this.entries = library.entries;
    this.page = page;
    this.places = places;
  }

  /** @param {Entry} entry */
  link({ id, name: own }, name = own) {
    const place = this.places.get(id);
    if (!place) throw new Error(`${this.page.file} names ${id}, which is on no page`);
    return `[${code(name)}](${place.file === this.page.file ? "" : place.file}#${place.anchor})`;
  }

  /** @param {Section[]} sections */
  text(sections) {
    const { title, introduction } = this.page;
    const contents = sections
      .filter(({ index }) => index.length > 0)
      .map(({ title }) => `[${title}](#${title.replaceAll(/[^\w-]/g, "")})`);
    const blocks = [
      `# ${title}`,
      `${NOTICE} ${introduction}`,
      contents.length > 1 && `Modules: ${contents.join(", ")}.`,
    ];
    return `${joined([...blocks, ...sections.map((section) => this.section(section))])}\n`;
  }

  /** @param {Section} section */
  section({ title, note, index, described }) {
    const lists = Object.entries(GROUPS).flatMap(([group, label]) => {
      const links = index.filter(({ entry }) => groupOf(entry) === group).map((it) => this.link(it.entry, it.name));
      return links.length > 0 ? [`* **${label}:** ${links.join(", ")}`] : [];
    });
    const entries = described.map((entry) => this.entry(entry, index));
    return joined([`## ${title}`, note, index.length > 2 && lists.join("\n"), ...entries]);
  }

  /** @param {Entry} entry @param {Named[]} index */
  entry(entry, index) {
    const names = index.filter((it) => it.entry === entry).map(({ name }) => name);
    const related = [...usesOf(entry)].filter((id) => id !== entry.id).map((id) => this.entries[id]);
    const links = related.sort(byName).map((other) => this.link(other));
    return joined([
      `### ${entry.name}`,
      entry.signatures.map(code).join("<br>\n"),
      entry.doc,
      names.some((name) => name !== entry.name) && `Exported as ${names.map(code).join(" and ")}.`,
      this.members(entry),
      links.length > 0 && `Related types: ${links.join(", ")}.`,
    ]);
  }

  /**
   * Members that an earlier entry shares are only named.
   * @param {Entry} entry
   */
  members(entry) {
    const lines = [];
    const shared = new Map();
    for (const member of entry.members) {
      const owner = this.#owners.get(member.id);
      if (owner) {
        shared.set(owner, [...(shared.get(owner) ?? []), code(member.name)]);
      } else {
        this.#owners.set(member.id, entry);
        lines.push(memberText(member));
      }
    }
    for (const [owner, names] of shared) lines.push(`* Described under ${this.link(owner)}: ${names.join(", ")}`);
    return joined(lines);
  }
}

/**
 * The text of each page, by its file's name.
 * @param {Library} library
 * @param {Page[]} pages
 */
export function pagesOf(library, pages) {
  const taken = new Set();
  /** @type {Places} */
  const places = new Map();
  const plans = pages.map((page) => ({ page, sections: sectionsOf(library, page, taken) }));
  for (const { page, sections } of plans) addPlaces(page, sections, places);
  return Object.fromEntries(
    plans.map(({ page, sections }) => [page.file, new PageWriter(library, page, places).text(sections)]),
  );
}
