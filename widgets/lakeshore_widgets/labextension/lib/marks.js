// Finds the panels of jobs among the outputs of a notebook. See lakeshore/notebook/panels/displays.py.
/** @import { ICodeCellModel } from "@jupyterlab/cells" */
/** @import { Mark, Output, Subject } from "./protocol" */

const VIEW = "application/vnd.jupyter.widget-view+json";
/** The notes of a record's text. See `record_notes` in lakeshore/notebook/render/text.py, and in sweep.py. */
const DATED = /^as of .*%lakeshore /m;
const LEFT_ALONE = /^(detached|frozen); the jobs continue$/m;
const UNMARKED_JOB = /<div class="lakeshore-panel [^>]* data-id="(\w+)"/;
const SECOND_OUTPUT = /^<div class="lk-blank">|^<style>[^<]*<\/style><div class="lk-s-\w+ lk-stand-in">/;

/**
 * Return the mark in the metadata of an output or a message. A file can have anything there.
 * @param {Partial<Output> | undefined} output
 * @returns {Mark | undefined}
 */
export function markOf(output) {
  const mark = output?.metadata?.lakeshore;
  return typeof mark?.panel === "string" && Number.isInteger(mark.output) ? mark : undefined;
}

/**
 * @param {Output | undefined} output
 * @param {string} type
 */
const textOf = (output, type) => [output?.data?.[type] ?? ""].flat().join("");

/**
 * Return an output without copying its data, as its own `data` would.
 * @param {ICodeCellModel} cell
 * @param {number | undefined} index
 * @returns {Output | undefined}
 */
function outputAt(cell, index) {
  if (index === undefined || index >= cell.outputs.length) return undefined;
  const output = cell.outputs.get(index);
  return output.type === "display_data" ? /** @type {any} */ (output.toJSON()) : undefined;
}

/** The outputs of one panel in one cell. */
export class SavedPanel {
  /** @type {Map<number, number>} The index in the cell of each of its outputs, by their numbers. */
  indexes = new Map();
  /** @type {Subject | undefined} */
  subject;

  /**
   * @param {string} key
   * @param {ICodeCellModel} cell
   */
  constructor(key, cell) {
    this.key = key;
    this.cell = cell;
  }

  /** Whether it was still following its jobs when its outputs were made. */
  get isUnfinished() {
    const [first, second] = [0, 1].map((number) => outputAt(this.cell, this.indexes.get(number)));
    if (!first?.data?.[VIEW]) return isDated(first);
    // A widget loses its HTML when it ends. Its record is in the second output.
    return "text/html" in first.data || isDated(second);
  }
}

/** @param {Output | undefined} record */
function isDated(record) {
  const text = textOf(record, "text/plain");
  return DATED.test(text) && !LEFT_ALONE.test(text);
}

/**
 * Return the panels of a cell.
 * @param {ICodeCellModel} cell
 */
export function panelsIn(cell) {
  /** @type {Map<string, SavedPanel>} */
  const panels = new Map();
  for (let index = 0; index < cell.outputs.length; index++) {
    const mark = markOf(cell.outputs.get(index));
    if (!mark) continue;
    const panel = panels.get(mark.panel) ?? new SavedPanel(mark.panel, cell);
    panels.set(panel.key, panel);
    panel.indexes.set(mark.output, index);
    panel.subject ??= mark.subject;
  }
  // A panel that the user has cleared does not come back with a later output.
  return [...panels.values()].filter((panel) => panel.indexes.has(0));
}

/**
 * Return the panels that release 0.5 has saved in a cell. They have no marks, but their HTML names their job.
 * @param {ICodeCellModel} cell
 */
export function unmarkedPanelsIn(cell) {
  const panels = [];
  for (let index = 0; index < cell.outputs.length; index++) {
    const first = outputAt(cell, index);
    if (!first || markOf(first)) continue;
    const second = outputAt(cell, index + 1);
    const isPair = first.data?.[VIEW] && SECOND_OUTPUT.test(textOf(second, "text/html"));
    const html = textOf(first, "text/html") || (isPair ? textOf(second, "text/html") : "");
    const job = UNMARKED_JOB.exec(html)?.[1];
    if (!job) continue;
    const panel = new SavedPanel(`${job}-${cell.id}-${index}`, cell);
    panel.subject = { jobs: job };
    panel.indexes.set(0, index);
    if (isPair) panel.indexes.set(1, ++index);
    panels.push(panel);
  }
  return panels;
}
