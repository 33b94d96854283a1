// What a page and the relay send to each other. The relay's side is lakeshore/kernel/client/pages/extension.py.
// A "seq" is a position in the kernel's journal, and times are in seconds since the epoch.

export type Request =
  /**
   * Ask for the missed output. `shown` has the seq up to which this page has the output of a run. With
   * `is_exact`, which `lakeshore kernel run` passes, the output of other runs may be left out.
   */
  | { action: "recall"; shown: Record<string, number>; cursor: number; is_exact?: boolean }
  /** Ask for the prompts and the reply of the run that has the same id as this message. */
  | { action: "adopt" }
  /** Say what the notebook's file has, by the ids of its cells. */
  | { action: "saved"; cells: Record<string, SavedCell> }
  /** Ask for a `State`. */
  | { action: "state" };

/** The fields are described in lakeshore/kernel/runs.py. */
export interface Run {
  id: string;
  page: string;
  cell: string | null;
  code: string;
  file_time: number | null;
  is_of_notebook: boolean;
  status: "open" | "ok" | "error" | "aborted" | "lost";
  count: number | null;
  error: string | null;
}

export interface SavedCell {
  run: string;
  /** The cell that shows the run. It is not the run's own cell if the user has added its code as another. */
  cell?: string;
  /** The ids of the cells that were above that one when it ran, the nearest first. */
  above?: string[];
  /** The file has the run's output up to here. */
  seq: number;
  is_finished: boolean;
  /** Whether the user has deleted or replaced the output, or has closed the notebook without saving it. */
  is_discarded: boolean;
  /** The version of the file that has this output, if any. */
  file_time: number | null;
  /** Each display id with the index of its output. The file itself has no display ids. */
  displays: [string, number][];
}

/** A part of the answer to "recall". Its buffer has the parts of messages, whose sizes are listed here. */
export interface Piece {
  index: [channel: string, seq: number, ...sizes: number[]][];
}

/** The last part of that answer. Widgets are dead unless they were opened after `live_from`. */
export interface Ending {
  runs: Run[];
  saved: SavedCell[];
  live_from: number | null;
}

export interface Missed extends Ending {
  messages: Message[];
  seq: number;
}

/** A message of the Jupyter protocol. Its content depends on its type. */
export interface Message {
  channel: string;
  header: { msg_id: string; msg_type: string; session: string };
  parent_header: { msg_id?: string; session?: string };
  metadata: Record<string, any>;
  content: Record<string, any>;
  buffers?: (ArrayBuffer | ArrayBufferView)[];
}

export interface State {
  kernel: string;
  host: string | null;
  /** Whether Jupyter runs on a JupyterHub. The relay of an earlier release does not say. */
  is_on_hub?: boolean;
  is_connected: boolean;
  is_running: boolean;
  has_job: boolean;
  is_sending: boolean;
  /** Whether the files of the last cell are about to arrive. The relay of an earlier release does not say. */
  is_receiving?: boolean;
  is_asking: boolean;
  n_cells: number;
  saving: Saving | null;
}

export interface Saving {
  saved_at: number | null;
  missing: Record<string, string>;
  n_unsaved: number;
  lacks_running_cell: boolean;
  failure: string | null;
}

/** What a panel shows. The kernel's side of this and the following types is in lakeshore/notebook/panels/. */
export interface Subject {
  /** The ids, separated by spaces. Further fields have the options of the panel. */
  jobs: string;
}

/** The value of "lakeshore" in the metadata of each output of a panel. It never changes. */
export interface Mark {
  panel: string;
  /** The outputs of a panel are numbered from 0, in the order in which they first appear. */
  output: number;
  /** Only the first output has it. */
  subject?: Subject;
}

export interface Output {
  data: Record<string, any>;
  metadata: Record<string, any>;
}

/** Ask for panels by their keys. The kernel does not answer for a panel whose jobs it cannot find. */
export interface PanelRequest {
  method: "ask";
  panels: Record<string, Subject | null>;
}

export type PanelNews =
  /** The kernel has the comm. It may say so before a running cell lets it reply to `comm_info_request`. */
  | { method: "present" }
  /** The kernel may now have panels that it lacked before. */
  | { method: "invite" }
  /** All outputs of a panel. Later changes follow as ordinary displays with a `Mark`. */
  | { method: "panel"; panel: string; outputs: Output[] };

/** The packages that JupyterLab shares with its extensions, by name and version. */
export type SharedModules = Record<string, Record<string, { get(): Promise<() => any> }>>;

declare global {
  interface Window {
    _JUPYTERLAB?: Record<string, object>;
  }
}
