// Adds the code of a run to the notebook when the user asks for that. It replaces no cell.
/** @import { CodeCell } from "@jupyterlab/cells" */
/** @import { Notebook } from "@jupyterlab/notebook" */
/** @import { Run } from "./protocol" */

export class Insertion {
  /** @type {Map<string | null, string>} The ids of the added cells, by those of the cells that have run. */
  #added = new Map();

  /** @param {Notebook} notebook */
  constructor(notebook) {
    this.notebook = notebook;
  }

  /**
   * Add a cell below the saved version of the run's cell, or else where the run's cell was.
   * @param {Run} run
   * @param {CodeCell | undefined} original
   * @param {string[] | undefined} above
   */
  add(run, original, above) {
    const index = this.#indexFor(original ? [original.model.id] : above);
    const id = original ? undefined : (run.cell ?? undefined);
    const added = this.notebook.model?.sharedModel.insertCell(index, {
      cell_type: "code",
      id,
      source: run.code,
    });
    if (added) this.#added.set(run.cell, added.id);
    return /** @type {CodeCell} */ (this.notebook.widgets[index]);
  }

  /** @param {string[] | undefined} above */
  #indexFor(above) {
    if (above?.length === 0) return 0;
    const ids = this.notebook.widgets.map((cell) => cell.model.id);
    const nearest = above?.map((id) => this.#added.get(id) ?? id).find((id) => ids.includes(id));
    return nearest === undefined ? ids.length : ids.indexOf(nearest) + 1;
  }
}
