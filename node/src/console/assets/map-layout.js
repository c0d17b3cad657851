// Computes where the parts of the fleet map go. This file does not touch the page.
//
// Each agent is a *card*, and the cards stand in up to three columns. The space beside a column is a *gutter*. A line
// connects cards of the same column or of adjacent columns, so it stays inside one gutter and never passes behind a
// card. The labels are stacked in the middle of the gutter, and each line runs through its own label. The lines bend
// only to the left and right of that stack, so they never cross another line's label.

/**
 * @typedef {{ left: number, top: number, width: number, height: number }} Rectangle
 * @typedef {{ x: number, y: number }} Point
 * @typedef {Rectangle & { id: string, owner: string, column: number }} Card
 * @typedef {{ from: Card, to: Card, isWork: boolean, label: Rectangle, start: Point, end: Point }} Line A line is
 *   work if it has more than messages.
 * @typedef {Rectangle & { owner: string, cards: Card[], firstColumn: number, lastColumn: number }} OwnerBox
 */

const BOX_PADDING = 10;
const BOX_TITLE_HEIGHT = 32;
const BOX_GAP = 24;
const CARD_GAP = 16;
/** The most space that is added around a card to keep it level with its labels. */
const CARD_SPREAD_MAX = 70;
const LABEL_GAP = 10;
/** A gutter grows to this width if the page has room. With many lines it grows further, so that their curves are less steep. */
const GUTTER_WIDTH = 420;
const GUTTER_WIDTH_PER_LINE = 45;
/** The least distance between two lines where they touch a card. */
const PORT_GAP = 13;
const ARROW_LENGTH = 11;
const ARROW_HALF_WIDTH = 6;
/** An owner's agents without lines fill another column when each of the owner's columns has this many cards. */
const IDLE_STACK_MAX = 4;

/** @param {Rectangle} rectangle */
const middleOf = (rectangle) => rectangle.top + rectangle.height / 2;

/** @param {Rectangle} rectangle */
export const bottomOf = (rectangle) => rectangle.top + rectangle.height;

/** @param {number[]} numbers */
const sum = (numbers) => numbers.reduce((total, number) => total + number, 0);

/**
 * @param {Card} card
 * @param {Line[]} lines
 */
const linesOf = (card, lines) => lines.filter((line) => line.from === card || line.to === card);

/**
 * @param {Line} line
 * @param {Card} card
 */
const otherEnd = (line, card) => (line.from === card ? line.to : line.from);

/** @param {number} width */
export function columnsThatFit(width) {
  if (width >= 980) return 3;
  return width >= 600 ? 2 : 1;
}

/**
 * Gives each card a column, and returns the cards in the order in which they are stacked.
 * @param {Card[]} cards
 * @param {Line[]} lines
 * @param {number} columnCount
 * @param {Map<string, number>} earlierColumns The columns of the last drawing, in that drawing's order. A card keeps its
 *   column if its lines allow that, so that the map does not jump about while the fleet works.
 */
export function assignColumns(cards, lines, columnCount, earlierColumns) {
  const linkedCards = cards.filter((card) => linesOf(card, lines).length > 0);
  const earlierCards = [...earlierColumns.keys()].flatMap((id) => linkedCards.filter((card) => card.id === id));

  /** @type {Card[]} */
  const placed = [];
  for (const card of new Set([...earlierCards, ...inOrderOfWork(linkedCards, lines)])) {
    const linesToPlaced = linesOf(card, lines).filter((line) => placed.includes(otherEnd(line, card)));
    card.column = bestColumn(card, linesToPlaced, columnCount, earlierColumns.get(card.id));
    placed.push(card);
  }

  // The first column becomes empty if its agents have left the map.
  const firstColumn = Math.min(...placed.map((card) => card.column));
  for (const card of placed) card.column -= firstColumn;

  for (const card of cards.filter((card) => !linkedCards.includes(card))) {
    card.column = columnForIdleCard(card, placed, columnCount);
    placed.push(card);
  }
  return placed;
}

/**
 * Orders the cards breadth first, beginning with those that give work and receive none.
 * @param {Card[]} cards
 * @param {Line[]} lines
 */
function inOrderOfWork(cards, lines) {
  const sources = cards.filter((card) => !lines.some((line) => line.isWork && line.to === card));

  /** @type {Set<Card>} */
  const ordered = new Set();
  for (const first of [...sources, ...cards]) {
    // A loop over a set also visits the members that are added during the loop.
    const reached = new Set([first]);
    for (const card of reached) {
      ordered.add(card);
      for (const line of linesOf(card, lines)) reached.add(otherEnd(line, card));
    }
  }
  return ordered;
}

/**
 * Chooses the column in which the card's lines cost least. Some column is always allowed, because the middle one of
 * three is adjacent to the others.
 * @param {Card} card
 * @param {Line[]} lines The card's lines to cards that already have a column.
 * @param {number} columnCount
 * @param {number | undefined} earlierColumn
 */
function bestColumn(card, lines, columnCount, earlierColumn) {
  const costs = [];
  for (let column = 0; column < columnCount; column += 1) {
    let cost = 0;
    for (const line of lines) {
      const step = line.to === card ? column - line.from.column : line.to.column - column;
      cost += costOfStep(line, step);
    }

    if (column === earlierColumn && cost < Infinity) return column;
    costs.push(cost);
  }
  return costs.indexOf(Math.min(...costs));
}

/**
 * Rates a line that leads this many columns to the right. Work should flow from left to right, and an owner's box should
 * be narrow. Messages matter less, because they often answer work.
 * @param {Line} line
 * @param {number} step
 */
function costOfStep(line, step) {
  if (Math.abs(step) > 1) return Infinity;
  if (step === 1) return 0;

  const weight = line.isWork ? 2 : 1;
  if (step === -1) return 2 * weight;
  return line.from.owner === line.to.owner ? weight : 3 * weight;
}

/**
 * Chooses the column of an agent without lines: beside its owner's other agents, or else the shortest column.
 * @param {Card} card
 * @param {Card[]} placed
 * @param {number} columnCount
 */
function columnForIdleCard(card, placed, columnCount) {
  const stackSizes = [];
  for (let column = 0; column < columnCount; column += 1) {
    const stack = placed.filter((other) => other.column === column);
    const sameOwnerCount = stack.filter((other) => other.owner === card.owner).length;
    if (sameOwnerCount > 0 && sameOwnerCount < IDLE_STACK_MAX) return column;
    stackSizes.push(stack.length);
  }
  return stackSizes.indexOf(Math.min(...stackSizes));
}

/**
 * Sets the left edge and the width of every card and label. Their heights can be measured after that.
 * @param {Card[]} cards
 * @param {Line[]} lines
 * @param {number} width
 */
export function placeHorizontally(cards, lines, width) {
  const lastColumn = Math.max(...cards.map((card) => card.column));
  const innerWidth = width - 2 * BOX_PADDING;
  const cardWidth = Math.min(Math.max(innerWidth * 0.15 * (3 - lastColumn), 120), innerWidth * 0.36, 200);
  const cardsWidth = (lastColumn + 1) * cardWidth;

  // A single column has its gutter on the right.
  const isSingleColumn = lastColumn === 0;
  const gutterCount = isSingleColumn ? Math.min(lines.length, 1) : lastColumn;
  const wantedGutterWidth = Math.max(GUTTER_WIDTH, lines.length * GUTTER_WIDTH_PER_LINE);
  const gutterWidth = Math.min((innerWidth - cardsWidth) / Math.max(gutterCount, 1), wantedGutterWidth);
  const margin = (width - cardsWidth - gutterCount * gutterWidth) / 2;

  for (const card of cards) {
    card.left = margin + card.column * (cardWidth + gutterWidth);
    card.width = cardWidth;
  }

  // A wide label needs fewer rows of text, which keeps the stack of labels about as tall as the cards beside it.
  const labelWidthMax = gutterWidth > GUTTER_WIDTH ? 290 : 200;
  for (const { from, to, label } of lines) {
    const gutter = Math.min(from.column, to.column, gutterCount - 1);
    const gutterLeft = margin + cardWidth + gutter * (cardWidth + gutterWidth);
    label.width = Math.min(gutterWidth * (isSingleColumn ? 0.7 : 0.52), labelWidthMax);
    const freeWidth = gutterWidth - label.width;
    label.left = gutterLeft + (isSingleColumn ? freeWidth + BOX_PADDING : freeWidth / 2);
  }
}

/**
 * Sets the top edge of every card and label and the ends of every line, and returns a box for each owner.
 * @param {Card[]} cards
 * @param {Line[]} lines
 */
export function placeVertically(cards, lines) {
  for (const card of cards) {
    const portCount = Math.max(...sidesOf(card, lines).map((side) => side.length));
    card.height = Math.max(card.height, (portCount + 1) * PORT_GAP);
  }

  /** @type {OwnerBox[]} */
  const boxes = [];
  for (const owner of new Set(cards.map((card) => card.owner))) {
    const ownCards = cards.filter((card) => card.owner === owner);
    const box = packBox(owner, ownCards, lines);
    const boxesAbove = boxes.filter((other) => sharesColumn(box, other));
    moveDown(box, Math.max(0, ...boxesAbove.map((other) => bottomOf(other) + BOX_GAP)));
    boxes.push(box);
  }

  // The labels follow the cards, and the boxes follow the labels. A few rounds make most lines level.
  stackLabels(lines);
  for (let round = 0; round < 4; round += 1) {
    lowerBoxesToLabels(boxes, lines);
    stackLabels(lines);
  }

  for (const card of cards) placePorts(card, lines);
  return boxes;
}

/**
 * Returns the lines on the card's left side and those on its right side.
 * @param {Card} card
 * @param {Line[]} lines
 */
function sidesOf(card, lines) {
  const ownLines = linesOf(card, lines);
  return [
    ownLines.filter(({ label }) => label.left < card.left),
    ownLines.filter(({ label }) => label.left > card.left),
  ];
}

/**
 * Stacks one owner's cards in a box whose top edge is at 0.
 * @param {string} owner
 * @param {Card[]} cards
 * @param {Line[]} lines
 * @returns {OwnerBox}
 */
function packBox(owner, cards, lines) {
  const columns = [...new Set(cards.map((card) => card.column))];
  const stacks = columns.map((column) => cards.filter((card) => card.column === column));

  /** @param {Card} card */
  const roomFor = (card) => {
    const labelHeights = sidesOf(card, lines).map((side) => sum(side.map(({ label }) => label.height + LABEL_GAP)));
    const wantedRoom = cards.length > columns.length ? Math.max(...labelHeights) / 2 : 0;
    return Math.min(Math.max(wantedRoom, card.height + CARD_GAP), card.height + CARD_SPREAD_MAX);
  };
  const stackHeights = stacks.map((stack) => sum(stack.map(roomFor)));
  const contentHeight = Math.max(...stackHeights);

  for (const [index, stack] of stacks.entries()) {
    let top = BOX_TITLE_HEIGHT - CARD_GAP / 2 + (contentHeight - stackHeights[index]) / 2;
    for (const card of stack) {
      card.top = top + (roomFor(card) - card.height) / 2;
      top += roomFor(card);
    }
  }

  const left = Math.min(...cards.map((card) => card.left)) - BOX_PADDING;
  const right = Math.max(...cards.map((card) => card.left + card.width)) + BOX_PADDING;
  return {
    owner,
    cards,
    firstColumn: Math.min(...columns),
    lastColumn: Math.max(...columns),
    left,
    top: 0,
    width: right - left,
    height: BOX_TITLE_HEIGHT + contentHeight - CARD_GAP + BOX_PADDING,
  };
}

/**
 * @param {OwnerBox} box
 * @param {OwnerBox} other
 */
const sharesColumn = (box, other) => box.firstColumn <= other.lastColumn && other.firstColumn <= box.lastColumn;

/**
 * @param {OwnerBox} box
 * @param {number} distance
 */
function moveDown(box, distance) {
  for (const rectangle of [box, ...box.cards]) rectangle.top += distance;
}

/**
 * Moves each box down towards the labels of its lines, as far as there is room.
 * @param {OwnerBox[]} boxes
 * @param {Line[]} lines
 */
function lowerBoxesToLabels(boxes, lines) {
  const mapHeight = Math.max(...boxes.map(bottomOf), ...lines.map(({ label }) => bottomOf(label)));

  for (const box of [...boxes].reverse()) {
    const offsets = box.cards.flatMap((card) =>
      linesOf(card, lines).map(({ label }) => middleOf(label) - middleOf(card)),
    );
    const wantedDistance = offsets.length > 0 ? sum(offsets) / offsets.length : 0;

    const boxesBelow = boxes.filter((other) => other.top > box.top && sharesColumn(box, other));
    const floor = Math.min(mapHeight, ...boxesBelow.map((other) => other.top - BOX_GAP));
    moveDown(box, Math.max(0, Math.min(wantedDistance, floor - bottomOf(box))));
  }
}

/**
 * Puts each label halfway between its cards. Labels that would overlap form a run, which is centred as a whole.
 * @param {Line[]} lines
 */
function stackLabels(lines) {
  for (const { from, to, label } of lines) label.top = (middleOf(from) + middleOf(to) - label.height) / 2;

  for (const gutterLeft of new Set(lines.map(({ label }) => label.left))) {
    const labels = lines.map(({ label }) => label).filter((label) => label.left === gutterLeft);
    labels.sort((first, second) => middleOf(first) - middleOf(second));

    /** @type {ReturnType<typeof centredRun>[]} */
    const runs = [];
    for (const label of labels) {
      let run = centredRun([label]);
      for (let above = runs.at(-1); above && above.bottom > run.top; above = runs.at(-1)) {
        runs.pop();
        run = centredRun([...above.labels, ...run.labels]);
      }
      runs.push(run);
    }

    for (const run of runs) {
      let top = run.top;
      for (const label of run.labels) {
        label.top = top;
        top += label.height + LABEL_GAP;
      }
    }
  }
}

/** @param {Rectangle[]} labels */
function centredRun(labels) {
  const height = sum(labels.map((label) => label.height + LABEL_GAP));
  const middle = sum(labels.map(middleOf)) / labels.length;
  const top = Math.max(0, middle - (height - LABEL_GAP) / 2);
  return { labels, top, bottom: top + height };
}

/**
 * Spreads the ends of the card's lines along its sides, in the order of their labels.
 * @param {Card} card
 * @param {Line[]} lines
 */
function placePorts(card, lines) {
  for (const side of sidesOf(card, lines)) {
    side.sort((first, second) => first.label.top - second.label.top);
    for (const [index, line] of side.entries()) {
      const x = line.label.left < card.left ? card.left : card.left + card.width;
      const y = card.top + (card.height * (index + 1)) / (side.length + 1);
      line[line.from === card ? "start" : "end"] = { x, y };
    }
  }
}

/**
 * Returns the SVG paths of a line and of its arrowhead.
 * @param {Line} line
 */
export function pathsOf({ from, to, label, start, end }) {
  /** @param {Point} port */
  const labelEdgeFacing = (port) => (port.x < label.left ? label.left : label.left + label.width);

  // A line within one column enters and leaves its label on the same side, so the two halves are kept apart.
  const offset = from.column === to.column ? (Math.sign(end.y - start.y) * label.height) / 5 : 0;
  const entry = { x: labelEdgeFacing(start), y: middleOf(label) - offset };
  const exit = { x: labelEdgeFacing(end), y: middleOf(label) + offset };
  const arrowBase = { x: end.x - Math.sign(end.x - exit.x) * ARROW_LENGTH, y: end.y };

  return {
    curve: `${curveBetween(start, entry)} ${curveBetween(exit, arrowBase)}`,
    arrowhead: `M ${end.x} ${end.y} L ${arrowBase.x} ${end.y - ARROW_HALF_WIDTH} v ${2 * ARROW_HALF_WIDTH} Z`,
  };
}

/**
 * @param {Point} start
 * @param {Point} end
 */
function curveBetween(start, end) {
  const halfway = (start.x + end.x) / 2;
  return `M ${start.x} ${start.y} C ${halfway} ${start.y} ${halfway} ${end.y} ${end.x} ${end.y}`;
}
