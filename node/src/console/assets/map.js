// Arranges the fleet map. The server renders every agent, owner and line as an element, and this script only moves those
// elements into place. It does so again after each live update, and when the width of the page changes.

import { element } from "./console.js";
import { assignColumns, bottomOf, columnsThatFit, pathsOf, placeHorizontally, placeVertically } from "./map-layout.js";

/**
 * @typedef {import("./map-layout.js").Rectangle} Rectangle
 * @typedef {import("./map-layout.js").Card & { view: HTMLElement }} CardView
 * @typedef {import("./map-layout.js").Line & { view: HTMLElement, labelView: HTMLElement }} LineView
 */

const ORIGIN = { x: 0, y: 0 };
const UNPLACED = { left: 0, top: 0, width: 0, height: 0 };

/** The columns of the last drawing. They apply only while the same number of columns fits on the page. */
let lastDrawing = { columnCount: 0, columns: new Map() };

/**
 * @param {HTMLElement} parent
 * @param {string} selector
 */
const findAll = (parent, selector) =>
  [...parent.querySelectorAll(selector)].filter((view) => view instanceof HTMLElement);

/** @param {HTMLElement} picture */
function readPicture(picture) {
  /** @type {CardView[]} */
  const cards = [];
  for (const view of findAll(picture, ".map-agent")) {
    cards.push({ ...UNPLACED, view, id: view.dataset.key ?? "", owner: view.dataset.owner ?? "", column: 0 });
  }

  /** @type {LineView[]} */
  const lines = [];
  for (const view of findAll(picture, ".map-line")) {
    const from = cards.find((card) => card.id === view.dataset.from);
    const to = cards.find((card) => card.id === view.dataset.to);
    if (!from || !to) throw new Error("a line of the map ends at an agent that is not on the map");

    const [labelView] = findAll(view, ".map-label");
    const isWork = view.dataset.traffic !== "messaged";
    lines.push({ view, labelView, from, to, isWork, label: { ...UNPLACED }, start: ORIGIN, end: ORIGIN });
  }
  return { cards, lines };
}

/**
 * @param {HTMLElement} view
 * @param {Partial<Rectangle>} rectangle
 */
function place(view, rectangle) {
  for (const name of /** @type {const} */ (["left", "top", "width", "height"])) {
    const pixels = rectangle[name];
    view.style[name] = pixels === undefined ? "" : `${Math.round(pixels)}px`;
  }
}

/** Fades everything except the agent or line under the pointer, and what it is connected to. */
function highlightHovered() {
  const picture = document.getElementById("map");
  if (!picture) return;
  const { cards, lines } = readPicture(picture);

  const [hovered] = findAll(picture, ".map-agent:hover, .map-line:hover");
  const relatedViews = new Set([hovered]);
  for (const line of lines) {
    const ends = cards.filter((card) => card === line.from || card === line.to);
    const views = [line, ...ends].map(({ view }) => view);
    if (!views.includes(hovered)) continue;

    for (const view of views) relatedViews.add(view);
  }

  for (const { view } of [...cards, ...lines]) {
    view.classList.toggle("faded", hovered !== undefined && !relatedViews.has(view));
  }
}

function draw() {
  const picture = document.getElementById("map");
  if (!picture) return;
  const { cards, lines } = readPicture(picture);

  const columnCount = columnsThatFit(picture.clientWidth);
  const earlierColumns = columnCount === lastDrawing.columnCount ? lastDrawing.columns : new Map();
  const orderedCards = assignColumns(cards, lines, columnCount, earlierColumns);
  const linkedCards = orderedCards.filter((card) => lines.some(({ from, to }) => from === card || to === card));
  lastDrawing = { columnCount, columns: new Map(linkedCards.map((card) => [card.id, card.column])) };

  // Text wraps, so the heights are measured only after the widths have been set.
  placeHorizontally(cards, lines, picture.clientWidth);
  picture.style.setProperty("--card-width", `${cards[0].width}px`);
  for (const card of cards) place(card.view, { ...card, height: undefined });
  for (const { labelView, label } of lines) place(labelView, { ...label, height: undefined });
  for (const card of cards) card.height = card.view.offsetHeight;
  for (const { labelView, label } of lines) label.height = labelView.offsetHeight;

  const boxes = placeVertically(orderedCards, lines);
  for (const card of cards) place(card.view, card);
  for (const view of findAll(picture, ".map-owner")) {
    place(view, boxes.find((box) => box.owner === view.dataset.key) ?? UNPLACED);
  }

  for (const line of lines) {
    place(line.labelView, line.label);
    const { curve, arrowhead } = pathsOf(line);
    for (const path of line.view.querySelectorAll("path")) {
      path.setAttribute("d", path.matches(".map-arrowhead") ? arrowhead : curve);
    }
  }

  place(picture, { height: Math.max(...boxes.map(bottomOf), ...lines.map(({ label }) => bottomOf(label))) });
  picture.style.visibility = "visible";
  highlightHovered();
}

element("live").addEventListener("rendered", draw);
addEventListener("resize", draw);
addEventListener("pointerover", highlightHovered);
draw();
