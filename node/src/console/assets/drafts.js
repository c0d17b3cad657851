// Carries unsent input across the pages that renew a session.

const STORAGE_KEY = "muster drafts";

/** @typedef {HTMLInputElement | HTMLTextAreaElement | HTMLSelectElement} Field */
/**
 * @typedef {object} Drafts
 * @property {string} address
 * @property {[string, string | boolean][]} values
 * @property {string} [focused]
 * @property {number} scrollY
 * @property {boolean} isUnsent Whether an expired session is known to have interrupted the input.
 */

const currentAddress = () => location.pathname + location.search;

/**
 * @param {Field} field
 * @returns {field is HTMLInputElement & { type: "checkbox" | "radio" }}
 */
const isChoice = (field) => field.type === "checkbox" || field.type === "radio";

/** Returns the page's fields by a key that survives a reload. Fields that share a key are left out. */
function fieldsByKey() {
  /** @type {NodeListOf<Field>} */
  const candidates = document.querySelectorAll(
    "input:not([type=hidden], [type=password], [type=file]), textarea, select",
  );
  /** @type {Map<string, Field>} */
  const fields = new Map();
  const sharedKeys = [];
  for (const field of candidates) {
    const row = field.closest("[data-key]")?.getAttribute("data-key");
    const choice = isChoice(field) ? field.value : null;
    const key = JSON.stringify([field.form?.getAttribute("action"), row, field.name, choice]);
    if (fields.has(key)) sharedKeys.push(key);
    fields.set(key, field);
  }

  for (const key of sharedKeys) fields.delete(key);
  return fields;
}

/** @param {Field} field */
function isEdited(field) {
  if (field instanceof HTMLSelectElement) {
    const defaultIndex = [...field.options].findIndex((option) => option.defaultSelected);
    return field.selectedIndex !== Math.max(defaultIndex, 0);
  }
  return isChoice(field) ? field.checked !== field.defaultChecked : field.value !== field.defaultValue;
}

/** @returns {Drafts | null} */
const readDrafts = () => JSON.parse(sessionStorage.getItem(STORAGE_KEY) ?? "null");

/** The drafts are restored only after `keepDrafts`, so a form that the server has accepted is not filled in again. */
export function saveDrafts() {
  /** @type {Drafts} */
  const drafts = { address: currentAddress(), values: [], scrollY, isUnsent: false };
  for (const [key, field] of fieldsByKey()) {
    if (isEdited(field)) drafts.values.push([key, isChoice(field) ? field.checked : field.value]);
    if (field === document.activeElement) drafts.focused = key;
  }
  sessionStorage.setItem(STORAGE_KEY, JSON.stringify(drafts));
}

/** Marks the saved drafts as unsent. Returns the address of their page, if anything was typed there. */
export function keepDrafts() {
  const drafts = readDrafts();
  if (!drafts) return undefined;
  sessionStorage.setItem(STORAGE_KEY, JSON.stringify({ ...drafts, isUnsent: true }));
  return drafts.values.length > 0 ? drafts.address : undefined;
}

/** Also discards the drafts, so that whoever signs in after a failed renewal does not get them. */
export function restoreDrafts() {
  const drafts = readDrafts();
  sessionStorage.removeItem(STORAGE_KEY);
  if (!drafts?.isUnsent || drafts.address !== currentAddress()) return;

  const fields = fieldsByKey();
  for (const [key, value] of drafts.values) {
    const field = fields.get(key);
    if (!field) continue;
    if (isChoice(field)) field.checked = value === true;
    else field.value = String(value);
    field.closest("details")?.setAttribute("open", "");
  }

  if (drafts.focused) fields.get(drafts.focused)?.focus();
  scrollTo(0, drafts.scrollY);
}
