// Carries unsent input across the reload that renews a session.

const STORAGE_KEY = "muster drafts";

/** @typedef {HTMLInputElement | HTMLTextAreaElement | HTMLSelectElement} Field */
/** @typedef {{ address: string, values: [string, string | boolean][], focused?: string, scrollY: number }} Drafts */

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

export function saveDrafts() {
  /** @type {Drafts} */
  const drafts = { address: currentAddress(), values: [], scrollY };
  for (const [key, field] of fieldsByKey()) {
    if (isEdited(field)) drafts.values.push([key, isChoice(field) ? field.checked : field.value]);
    if (field === document.activeElement) drafts.focused = key;
  }
  sessionStorage.setItem(STORAGE_KEY, JSON.stringify(drafts));
}

/** Also discards the drafts, so that whoever signs in after a failed renewal does not get them. */
export function restoreDrafts() {
  /** @type {Drafts | null} */
  const drafts = JSON.parse(sessionStorage.getItem(STORAGE_KEY) ?? "null");
  sessionStorage.removeItem(STORAGE_KEY);
  if (drafts?.address !== currentAddress()) return;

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
