// Rebuilds ipywidgets from stored messages. Their own manager asks the kernel, which may be busy or stopped.
// https://github.com/jupyter-widgets/ipywidgets/blob/main/packages/schema/messages.md
/** @import { CodeCell } from "@jupyterlab/cells" */
/** @import { Looking } from "./looking.js" */
/** @import { Message } from "./protocol" */
/** @import { Relay } from "./relay.js" */
import { newMessage, runOf, seqOf } from "./relay.js";
import { OUTPUT_TYPES } from "./shown.js";

const VIEW = "application/vnd.jupyter.widget-view+json";
const REFERENCE = /"(?:IPY_MODEL_|model_id":")([\w-]+)"/g;

/** The last state of one widget. */
class Model {
  /** @type {Record<string, any>} */
  state = {};
  /** @type {{path: string[], data: ArrayBuffer | ArrayBufferView}[]} */
  #buffers = [];
  #isAboutToClear = false;

  /** @param {Message} opening */
  constructor(opening) {
    this.opening = opening;
    this.update(opening);
  }

  get isOutput() {
    return this.state._model_name === "OutputModel";
  }

  /** The ids of the widgets that it contains. */
  get references() {
    return [...JSON.stringify(this.state).matchAll(REFERENCE)].map((found) => found[1]);
  }

  /** @param {Message} message */
  update({ content, buffers = [] }) {
    /** @type {string[][]} */
    const paths = content.data.buffer_paths ?? [];
    const changed = new Set([...Object.keys(content.data.state), ...paths.map((path) => path[0])]);
    this.#buffers = this.#buffers.filter(({ path }) => !changed.has(path[0]));
    this.#buffers.push(...paths.map((path, index) => ({ path, data: buffers[index] })));
    Object.assign(this.state, content.data.state);
  }

  /**
   * Take an output of a cell, as an Output widget does. The kernel only learns its content from an open page.
   * @param {Message} message
   */
  capture({ header, content }) {
    const isClearing = header.msg_type === "clear_output";
    if (isClearing ? !content.wait : this.#isAboutToClear) this.state.outputs = [];
    this.#isAboutToClear = isClearing && content.wait;
    if (!isClearing) this.state.outputs.push({ ...content, output_type: header.msg_type });
  }

  /**
   * Return the message that opens the widget in its last state. A dead one must not look usable.
   * @param {boolean} isLive
   * @returns {Message}
   */
  reopening(isLive) {
    const state = { ...this.state };
    if (!isLive && "disabled" in state) state.disabled = true;
    if (this.isOutput) state.msg_id = "";
    const data = { state, buffer_paths: this.#buffers.map((each) => each.path) };
    const buffers = this.#buffers.map((each) => each.data);
    return { ...this.opening, parent_header: {}, content: { ...this.opening.content, data }, buffers };
  }
}

export class Widgets {
  /** @type {Map<string, Model>} */
  #models = new Map();
  /** @type {Set<Model>} */
  #capturing = new Set();
  /** @type {Set<string>} */
  #closed = new Set();

  /**
   * @param {Relay} relay
   * @param {Message[]} messages
   */
  constructor(relay, messages) {
    this.relay = relay;
    /** The messages that are meant for the cells. */
    this.others = messages.filter((message) => !this.#take(message));
    for (const view of messages.map((message) => message.content.data?.[VIEW])) {
      if (this.#closed.has(view?.model_id)) view.model_id = ""; // JupyterLab hides such a view
    }
  }

  /**
   * Apply a message if it is meant for a widget, and return whether it is.
   * @param {Message} message
   */
  #take(message) {
    const type = message.header.msg_type;
    if (OUTPUT_TYPES.includes(type) || type === "clear_output") {
      const innermost = [...this.#capturing].filter((each) => each.state.msg_id === runOf(message)).at(-1);
      innermost?.capture(message);
      return innermost !== undefined;
    }
    const { comm_id: id, target_name: target, data } = message.content;
    const model = this.#models.get(id);
    if (target === "jupyter.widget") this.#models.set(id, new Model(message));
    if (type === "comm_close") this.#closed.add(id);
    const isRepetition = data?.state?._model_name !== undefined; // a page has asked for the whole state
    if (model && data?.state && !isRepetition) {
      model.update(message);
      if (model.isOutput && model.state.msg_id) this.#capturing.add(model);
      else this.#capturing.delete(model);
    }
    return id !== undefined;
  }

  /**
   * Open the widgets that are alive or displayed, unless the page has them.
   * @param {CodeCell[]} cells
   * @param {number} liveFrom
   * @param {Looking} looking
   */
  async open(cells, liveFrom, looking) {
    const { kernel } = this.relay;
    const saved = cells.flatMap(viewsIn);
    const stored = this.others.map((message) => message.content.data?.[VIEW]?.model_id);
    const live = new Set(
      [...this.#models].filter(([, each]) => seqOf(each.opening) > liveFrom).map(([id]) => id),
    );
    const roots = [...saved.map((view) => view.id), ...stored, ...live].filter((id) => !this.#closed.has(id));
    const wanted = new Map(roots.flatMap((id) => this.#withParts(id)));
    const missing = [...wanted].filter(([id]) => !kernel.hasComm(id));
    // A model waits for those that it refers to, so all are opened at once.
    await Promise.all(missing.map(([id, model]) => this.relay.inject(model.reopening(live.has(id)))));

    const opened = new Set(missing.map(([id]) => id));
    for (const { cell, index, id } of cells.filter((each) => !each.isDisposed).flatMap(viewsIn)) {
      if (opened.has(id)) looking.show(() => drawAgain(cell, index));
    }
  }

  /**
   * Return a widget with all of its parts, or nothing if one is no longer stored. JupyterLab would close it.
   * @param {string} root
   */
  #withParts(root) {
    /** @type {[string, Model][]} */
    const found = [];
    const ids = new Set([root]);
    for (const id of ids) {
      if (this.relay.kernel.hasComm(id)) continue;
      const model = this.#models.get(id);
      if (!model) return [];
      found.push([id, model]);
      model.references.forEach((part) => ids.add(part));
    }
    return found;
  }

  /** Fill the Output widgets, and let them capture the later output of the cells that have been adopted. */
  async resumeCapture() {
    const outputs = [...this.#models].filter(([, model]) => model.isOutput);
    const order = [...this.#capturing];
    outputs.sort(([, first], [, second]) => order.indexOf(first) - order.indexOf(second));
    for (const [id, { state }] of outputs) {
      // A widget only starts to capture when its `msg_id` changes.
      for (const change of [{ outputs: state.outputs, msg_id: "" }, { msg_id: state.msg_id }]) {
        await this.relay.inject(
          newMessage("comm_msg", { comm_id: id, data: { method: "update", state: change } }),
        );
      }
    }
  }

  /**
   * Correct the states that the manager gets from the kernel, which lack what was captured without a page.
   * @param {Record<string, {state: Record<string, any>}>} states
   */
  correct(states) {
    for (const [id, { state }] of Object.entries(states)) {
      if (this.#models.get(id)?.isOutput) delete state.outputs;
    }
  }
}

/** @param {CodeCell} cell */
function viewsIn(cell) {
  const { outputs } = cell.model;
  const all = Array.from({ length: outputs.length }, (_, index) => {
    const view = /** @type {{model_id: string} | undefined} */ (outputs.get(index).data[VIEW]);
    return { cell, index, id: view?.model_id ?? "" };
  });
  return all.filter((view) => view.id);
}

/**
 * Replace "Loading widget..." with the widget.
 * @param {CodeCell} cell
 * @param {number} index
 */
function drawAgain(cell, index) {
  const { outputs } = cell.model;
  outputs.set(index, outputs.get(index).toJSON());
}
