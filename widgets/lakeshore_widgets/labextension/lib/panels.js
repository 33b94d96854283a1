// Keeps the panels of jobs up to date in any kernel that has lakeshore. JupyterLab itself updates an output only
// in the page that ran its cell, and only until the kernel restarts.
/** @import { ICodeCellModel } from "@jupyterlab/cells" */
/** @import { NotebookPanel } from "@jupyterlab/notebook" */
/** @import { Kernel } from "@jupyterlab/services" */
/** @import { SavedPanel } from "./marks.js" */
/** @import { Message, Output, PanelNews, PanelRequest } from "./protocol" */
import { Looking } from "./looking.js";
import { markOf, panelsIn, unmarkedPanelsIn } from "./marks.js";
import { runOf, sendShell } from "./relay.js";
import { coreutils } from "./shared.js";

/** See lakeshore/notebook/panels/busy_kernel.py. */
const COMM = "lakeshore_panels_1";
/** Removing an output would move those that JupyterLab updates by their index. */
const BLANK = { "text/html": '<div class="lk-blank"></div>', "text/plain": "" };
/** The outputs whose content the kernel has sent, unlike those that only the file vouches for. */
const fromKernel = new WeakSet();

export class Panels {
  /** @type {Kernel.IKernelConnection | undefined} */
  #kernel;
  /** The id of the request that looks for lakeshore in the kernel, until it is answered. */
  #search = "";
  /** @type {Set<string>} The panels that may lack an output, even if their last update has arrived since. */
  #incomplete = new Set();
  /** Whether a durable kernel is about to restore the cells, which it does only if they are unchanged. */
  #isPaused = false;

  /** @param {NotebookPanel} panel */
  constructor(panel) {
    this.panel = panel;
    this.looking = new Looking(panel);
    // An output can also come back with a cell that is pasted, undeleted or reloaded from the file.
    let timer = 0;
    panel.context.model.cells.changed.connect((_, { newValues }) => {
      const cells = /** @type {ICodeCellModel[]} */ (newValues.filter((cell) => cell?.type === "code"));
      if (unfinishedIn(cells).length === 0) return;
      clearTimeout(timer);
      timer = window.setTimeout(() => this.#look());
    }, panel);
  }

  /** @param {Kernel.IKernelConnection} kernel */
  connect(kernel) {
    this.#kernel = kernel;
    this.#isPaused = false;
    // JupyterLab and `Follower` go first, so that only the messages that they have not shown are left.
    kernel.iopubMessage.connect((_, message) => queueMicrotask(() => this.#take(message)), this.panel);
    kernel.connectionStatusChanged.connect(() => this.#look(), this.panel);
    this.#look();
  }

  pause() {
    this.#isPaused = true;
  }

  resume() {
    this.#isPaused = false;
    this.#look();
  }

  get #cells() {
    const cells = this.panel.isDisposed ? [] : [...this.panel.context.model.cells];
    return /** @type {ICodeCellModel[]} */ (cells.filter((cell) => cell.type === "code"));
  }

  get #wanted() {
    return this.#cells
      .flatMap(allPanelsIn)
      .filter((each) => each.isUnfinished || this.#incomplete.has(each.key));
  }

  /** Find out whether the kernel has lakeshore. One that loads it later invites the pages to ask. */
  #look() {
    for (const panel of unfinishedIn(this.#cells)) this.#incomplete.add(panel.key);
    if (this.#wanted.length === 0) return;
    const future = this.#send("comm_info_request", { target_name: COMM });
    if (!future) return;
    const id = future.msg.header.msg_id;
    this.#search = id;
    future.onReply = (/** @type {Message} */ reply) => {
      if (reply.content.comms?.[COMM]) this.#noteFound(id);
    };
  }

  /** @param {string} search A busy kernel may answer it twice. */
  #noteFound(search) {
    if (search !== this.#search) return;
    this.#search = "";
    this.#ask();
  }

  #ask() {
    const subjects = this.#wanted.map((panel) => [panel.key, panel.subject ?? null]);
    /** @type {PanelRequest} */
    const data = { method: "ask", panels: Object.fromEntries(subjects) };
    if (subjects.length) this.#send("comm_msg", { comm_id: COMM, data });
  }

  /**
   * @param {"comm_info_request" | "comm_msg"} type
   * @param {object} content
   */
  #send(type, content) {
    const kernel = this.#kernel;
    if (this.#isPaused || kernel?.connectionStatus !== "connected" || kernel.status === "dead") return;
    const future = sendShell(kernel, type, content, { hasReply: type !== "comm_msg", endsItself: true });
    future.done.catch(() => {}); // a restart cancels it
    return future;
  }

  /** @param {Message} message */
  #take(message) {
    const { header, content } = message;
    if (header.msg_type === "display_data" || header.msg_type === "update_display_data") {
      this.#update(/** @type {Output} */ (content));
    } else if (header.msg_type === "comm_msg" && content.comm_id === COMM) {
      /** @type {PanelNews} */
      const news = content.data;
      if (news.method === "present") this.#noteFound(runOf(message));
      if (news.method === "invite") this.#ask();
      if (news.method === "panel" && !this.#isPaused) this.#replace(news.panel, news.outputs);
    }
  }

  /** @param {Output} output */
  #update(output) {
    const mark = markOf(output);
    if (!mark) return;
    for (const panel of this.#cells.flatMap(panelsIn).filter((each) => each.key === mark.panel)) {
      const isNext = mark.output === panel.indexes.size && !this.#isPaused;
      if (panel.indexes.has(mark.output) || isNext) {
        this.#change(panel, () => put(panel, mark.output, output));
      } else if (!this.#incomplete.has(panel.key)) {
        this.#incomplete.add(panel.key);
        this.#look();
      }
    }
  }

  /**
   * @param {string} key
   * @param {Output[]} outputs
   */
  #replace(key, outputs) {
    this.#incomplete.delete(key);
    for (const panel of this.#cells.flatMap(allPanelsIn).filter((each) => each.key === key)) {
      this.#change(panel, () => {
        const surplus = [...panel.indexes.keys()].filter((number) => number >= outputs.length);
        for (const number of surplus) {
          put(panel, number, { data: BLANK, metadata: { lakeshore: { panel: key, output: number } } });
        }
        outputs.forEach((output, number) => put(panel, number, output));
        trustIfRenewed(panel.cell);
      });
    }
  }

  /**
   * Change a panel. Only a finished one counts as a change of the notebook, which autosave then writes.
   * @param {SavedPanel} panel
   * @param {() => void} change
   */
  #change(panel, change) {
    let hasChanged = false;
    const note = () => (hasChanged = true);
    panel.cell.outputs.changed.connect(note);
    this.looking.show(change);
    panel.cell.outputs.changed.disconnect(note);
    if (hasChanged && !panel.isUnfinished) this.panel.context.model.dirty = true;
  }
}

/** @param {ICodeCellModel} cell */
const allPanelsIn = (cell) => [...panelsIn(cell), ...unmarkedPanelsIn(cell)];

/** @param {ICodeCellModel[]} cells */
const unfinishedIn = (cells) => cells.flatMap(allPanelsIn).filter((panel) => panel.isUnfinished);

/**
 * Give a panel an output, unless it already shows that. A new one goes to the end of the cell, as usual.
 * @param {SavedPanel} panel
 * @param {number} number
 * @param {Output} output
 */
function put(panel, number, { data, metadata }) {
  const { outputs } = panel.cell;
  const index = panel.indexes.get(number);
  const output = { output_type: "display_data", data, metadata };
  if (index === undefined) outputs.add(output);
  else if (!coreutils.JSONExt.deepEqual(outputs.get(index).toJSON(), output)) outputs.set(index, output);
  const place = index ?? outputs.length - 1;
  panel.indexes.set(number, place);
  fromKernel.add(outputs.get(place));
}

/**
 * Trust a cell, as running it would, once nothing that could have a script is left from the file.
 * @param {ICodeCellModel} cell
 */
function trustIfRenewed(cell) {
  const outputs = Array.from({ length: cell.outputs.length }, (_, index) => cell.outputs.get(index));
  const isSafe = outputs.every((each) => fromKernel.has(each) || ["stream", "error"].includes(each.type));
  if (isSafe) cell.trusted = true;
}
