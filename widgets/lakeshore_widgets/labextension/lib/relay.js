// The connection to the relay of a lakeshore kernel. Only this file uses a private name of JupyterLab.
/** @import { Kernel } from "@jupyterlab/services" */
/** @import { Ending, Message, Missed, Piece, Request } from "./protocol" */

export const KIND = "lakeshore_page_1";
const MOST_HURRIED_MS = 3000;
const decoder = new TextDecoder();
let nSent = 0;

/** @param {Message} message */
export const runOf = (message) => message.parent_header.msg_id ?? "";

/** @type {(message: Message) => number} */
export const seqOf = (message) => message.metadata.lakeshore_seq ?? 0;

/**
 * Return whether a session is that of `lakeshore kernel run`. See lakeshore/kernel/senders.py.
 * @param {string | undefined} session
 */
export const isShell = (session) => session?.startsWith("lakeshore-shell-") ?? false;

/**
 * Send a message on the shell channel.
 * @param {Kernel.IKernelConnection} kernel
 * @param {string} type
 * @param {object} content
 * @param {{id?: string, hasReply?: boolean, endsItself?: boolean}} options
 * @returns {Kernel.IShellFuture<any, any>}
 */
export function sendShell(kernel, type, content, { id, hasReply = false, endsItself = false }) {
  const { clientId: session, username } = kernel;
  const date = new Date().toISOString();
  const header = {
    msg_id: id ?? `${session}-${nSent++}`,
    msg_type: type,
    session,
    username,
    date,
    version: "5.3",
  };
  const message = { channel: "shell", header, parent_header: {}, metadata: {}, content };
  return kernel.sendShellMessage(/** @type {any} */ (message), hasReply, endsItself);
}

export class Relay {
  #session = "";

  /** @param {Kernel.IKernelConnection & {_handleMessage?: (message: Message) => Promise<void>}} kernel */
  constructor(kernel) {
    this.kernel = kernel;
  }

  get canInject() {
    return typeof this.kernel._handleMessage === "function";
  }

  get isConnected() {
    return !this.kernel.isDisposed && this.kernel.connectionStatus === "connected";
  }

  /**
   * Send a request. Its future gets all messages whose parent has that id, until it is disposed.
   * @param {Request} content
   * @param {string} [id]
   */
  send(content, id) {
    return sendShell(this.kernel, KIND, content, { id });
  }

  /**
   * Ask for the missed output. JupyterLab handles later messages only after `onMissed`, which keeps the order.
   * @param {Record<string, number>} shown
   * @param {number} cursor
   * @param {(missed: Missed) => Promise<void>} onMissed
   */
  recall(shown, cursor, onMissed) {
    /** @type {Message[][]} */
    const pieces = [];
    const future = this.send({ action: "recall", shown, cursor });
    future.onIOPub = async (/** @type {Message} */ message) => {
      /** @type {Piece | Ending | undefined} */
      const part = message.metadata[KIND];
      if (!part) return;
      if ("index" in part) {
        if (pieces.length === 0) deferIdleWork(() => future.isDisposed);
        pieces.push(unpack(part, message.buffers?.[0] ?? new ArrayBuffer(0)));
        return;
      }
      this.#session = message.header.session;
      await onMissed({ ...part, messages: pieces.flat(), seq: seqOf(message) });
      future.dispose();
    };
    return future;
  }

  /**
   * Have JupyterLab handle a message as if it had just arrived.
   * @param {Message} message
   */
  async inject(message) {
    const header = { ...message.header, session: this.#session };
    await this.kernel._handleMessage?.({ ...message, header }).catch(console.warn);
  }
}

/**
 * Keep the page from becoming idle for a moment. JupyterLab would build a cell that is off the screen whenever
 * the socket has no data ready, which makes a large answer arrive several times more slowly.
 * @param {() => boolean} isDone
 */
function deferIdleWork(isDone) {
  const deadline = performance.now() + MOST_HURRIED_MS;
  const { port1, port2 } = new MessageChannel();
  port1.onmessage = () => {
    if (isDone() || performance.now() > deadline) port1.close();
    else port2.postMessage(null);
  };
  port2.postMessage(null);
}

/**
 * Make a message on the iopub channel.
 * @param {string} type
 * @param {Message["content"]} content
 * @param {string} [run]
 * @returns {Message}
 */
export function newMessage(type, content, run) {
  const header = { msg_id: "", msg_type: type, session: "" };
  return { channel: "iopub", header, parent_header: { msg_id: run }, metadata: {}, content, buffers: [] };
}

/**
 * @param {Piece} piece
 * @param {ArrayBuffer | ArrayBufferView} data
 * @returns {Message[]}
 */
function unpack(piece, data) {
  const view = ArrayBuffer.isView(data) ? data : new DataView(data);
  let offset = view.byteOffset;
  /** @param {number} size */
  function take(size) {
    offset += size;
    return new Uint8Array(view.buffer, offset - size, size);
  }
  return piece.index.map(([channel, seq, ...sizes]) => {
    const parts = sizes.map(take);
    const texts = parts.slice(0, 4).map((part) => decoder.decode(part));
    const [header, parent_header, metadata, content] = texts.map((text) => JSON.parse(text));
    return {
      channel: channel === "notes" ? "iopub" : channel,
      header,
      parent_header,
      metadata: { ...metadata, lakeshore_seq: seq },
      content,
      buffers: parts.slice(4).map((part) => new DataView(part.slice().buffer)),
    };
  });
}
