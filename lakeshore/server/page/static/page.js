// Stores the tab's token, refreshes the view, and follows one job's streams. Strings are always inserted as text; the only
// HTML is what this server rendered.

import { Ext, Incomplete, Large, decode, decodeNext, describe, scalar } from "./msgpack.js";
import { chosenIds, clearChoice, restoreChoice } from "./choice.js";

const EVERY = 2000, VALUES = 300, LOG = 200000, PICTURES = 20, KEY = "lakeshore-token";
const needsToken = document.documentElement.dataset.auth === "yes";
const main = document.getElementById("content"), statusText = document.getElementById("status");
const form = document.getElementById("enter"), field = document.getElementById("token");
const pause = document.getElementById("pause"), leave = document.getElementById("leave");
let token = sessionStorage.getItem(KEY), tag = null, paused = false, timer = null, requests = 0, every = EVERY;

// -- requests ----------------------------------------------------------------------------------------------

function headers(more = {}) { return token ? { Authorization: `Bearer ${token}`, ...more } : more; }

async function problem(answer) {
  try { return (await answer.json()).error.message; } catch { return `the server responded with status ${answer.status}`; }
}

function announce(text) { if (statusText.textContent !== text) statusText.textContent = text; }

async function show(fresh = false) {
  clearTimeout(timer);
  const began = performance.now();
  const request = ++requests;
  if (needsToken && !token) { askToken(""); return; }
  try {
    const known = !fresh && tag ? { "If-None-Match": tag } : {};
    const answer = await fetch("page/view" + location.search, { headers: headers(known), cache: "no-store" });
    if (request !== requests) return;
    if (answer.status === 401) { forget(); askToken(await problem(answer)); return; }
    if (answer.ok) {
      const html = await answer.text();
      if (request !== requests) return;
      tag = answer.headers.get("ETag");
      update(html);
      askNewest();
      if (statusText.dataset.away) { delete statusText.dataset.away; announce(""); }
    } else if (answer.status !== 304) {
      tag = null;
      stop();
      const message = element("p", await problem(answer), { class: "problem", role: "alert" });
      main.replaceChildren(element("h1", "Cannot display this page"), message);
    } else {
      if (main.querySelector("#jobs .running, .activity .news")) askNewest();
      if (statusText.dataset.away) { delete statusText.dataset.away; announce(""); }
    }
  } catch {
    if (request !== requests) return;
    statusText.dataset.away = "yes"; announce("The control plane is not responding. Retrying.");
  }
  form.hidden = true; pause.hidden = false; leave.hidden = !needsToken;
  every = Math.max(EVERY, 10 * (performance.now() - began));   // repeat a slow search less often
  if (!paused) timer = setTimeout(tick, main.querySelector("#behind") ? EVERY / 4 : every);
}

function tick() {
  const chosen = getSelection();
  const busy = document.hidden || (chosen && !chosen.isCollapsed && main.contains(chosen.anchorNode))
    || (main.contains(document.activeElement) && document.activeElement.matches("select, input:not([type=checkbox])"));
  if (busy) timer = setTimeout(tick, every); else show();
}

// Replaces the content except for the live sections, and preserves the focus and the scroll positions.
function update(html) {
  const focus = main.contains(document.activeElement) ? document.activeElement.id : "";
  const scrolled = [...main.querySelectorAll(".scroll[id], pre[id]")].map((node) => [node.id, node.scrollLeft, node.scrollTop]);
  const next = document.createElement("template");
  next.innerHTML = html;
  const live = main.querySelector("#live"), fresh = next.content.querySelector("#live");
  const keep = following && live && fresh && live.dataset.keep === fresh.dataset.keep;
  if (keep) {
    for (const node of [...main.childNodes]) if (!node.dataset?.keep) node.remove();
    let last = null;
    for (const node of [...next.content.children]) {
      if (node.dataset.keep) last = document.getElementById(node.id);
      else { if (last) last.after(node); else main.prepend(node); last = node; }
    }
  } else {
    stop();
    main.replaceChildren(next.content);
  }
  ages();
  showNewest();
  restoreChoice();
  for (const [id, left, top] of scrolled) document.getElementById(id)?.scrollTo(left, top);
  const job = main.querySelector("article[data-job]"), subject = main.querySelector("article h1");
  document.title = subject ? `${subject.textContent.trim().replace(/\s+/g, " ")} · lakeshore` : "lakeshore";
  if (job && !keep) follow(main.querySelector("#live"), job.dataset.ns, job.dataset.job);
  if (job && job.dataset.ended === "yes") result(main.querySelector("#outcome"), job.dataset.ns, job.dataset.job);
  if (focus) (document.getElementById(focus) ?? main).focus({ preventScroll: true });
}

function ages() {
  const now = Date.now();
  for (const each of document.querySelectorAll("time")) {
    const seconds = (now - Date.parse(each.dateTime)) / 1000, far = Math.abs(seconds);
    const text = far < 60 ? `${Math.round(far)} s` : far < 3600 ? `${Math.floor(far / 60)} min`
      : far < 86400 ? `${Math.floor(far / 3600)} h` : `${Math.floor(far / 86400)} d`;
    each.textContent = each.className === "span" ? text : seconds >= -1 ? `${text} ago` : `in ${text}`;
  }
}
setInterval(ages, 1000);

// -- the token ---------------------------------------------------------------------------------------------

function askToken(why) {
  stop(); main.replaceChildren(); announce(why);
  form.hidden = false; pause.hidden = leave.hidden = true;
  field.value = ""; field.focus();
}
// A link may contain a one-time code for a token. The code is removed from the URL before anything else happens.
async function enter() {
  const code = location.hash.match(/^#enter=([\w-]+)$/);
  if (!code || !needsToken) return;
  history.replaceState(null, "", location.pathname + location.search);
  try {
    const answer = await fetch("page/enter", { headers: { Authorization: `Bearer ${code[1]}` }, cache: "no-store" });
    if (answer.ok) sessionStorage.setItem(KEY, token = (await answer.json()).token);
    else if (!token) askToken(await problem(answer));
  } catch { /* `show` reports that the server is not responding */ }
}
function forget() { token = null; tag = null; sessionStorage.removeItem(KEY); }
form.addEventListener("submit", (event) => {
  event.preventDefault();
  token = field.value.trim(); field.value = "";
  sessionStorage.setItem(KEY, token);
  announce(""); show(true);
});
leave.addEventListener("click", () => { forget(); askToken("The token was removed from this tab."); });

// -- navigation --------------------------------------------------------------------------------------------

function visit(address) { history.pushState(null, "", address); tag = null; announce(""); scrollTo(0, 0); show(true).then(() => main.focus({ preventScroll: true })); }

// Shows the same view in another order or with another metric, without moving the focus.
function rearrange(address) { history.replaceState(null, "", address); show(true); }

document.addEventListener("click", (event) => {
  const link = event.target.closest("a[href^='?'], a.brand");
  if (link && !link.classList.contains("skip") && !event.ctrlKey && !event.metaKey && !event.shiftKey && event.button === 0) {
    event.preventDefault();
    if ("stays" in link.dataset) rearrange(link.getAttribute("href")); else visit(link.getAttribute("href"));
  }
  const compare = event.target.closest("#compare");
  if (compare) { visit("?" + new URLSearchParams({ ns: compare.dataset.ns, compare: chosenIds().join(" ") })); clearChoice(); }
  const file = event.target.closest("button[data-key]");
  if (file) download(file.dataset);
  const button = event.target.closest("button[data-path]");
  if (button) act(button, button.dataset.path, button.dataset.done);
});
main.addEventListener("submit", (event) => {
  event.preventDefault();
  const { path, done } = event.target.dataset, query = new URLSearchParams(new FormData(event.target));
  for (const [name, text] of [...query]) if (!text) query.delete(name);
  if (path) act(event.submitter, `${path}&${query}`, done); else visit("?" + query);
});
main.addEventListener("change", (event) => {
  if (event.target.id === "ns") visit("?" + new URLSearchParams({ ns: event.target.value }));
});
addEventListener("popstate", () => { tag = null; show(true); });
document.addEventListener("visibilitychange", () => { if (!document.hidden && !paused && timer) { clearTimeout(timer); show(); } });
pause.addEventListener("click", () => {
  paused = !paused;
  pause.textContent = paused ? "Resume updates" : "Pause updates"; pause.setAttribute("aria-pressed", String(paused));
  if (paused) clearTimeout(timer); else show();
});

async function act(button, path, success) {
  if (button.ariaDisabled || (button.dataset.ask && !confirm(button.dataset.ask))) return;
  button.ariaDisabled = "true";                            // `disabled` would take the focus away
  try {
    const answer = await fetch(path, { method: "POST", headers: headers({ "Content-Type": "application/x-msgpack" }), body: new Uint8Array([0x80]) });
    if (!answer.ok) announce(await problem(answer));
    else {
      const done = decode(new Uint8Array(await answer.arrayBuffer())).get("ok");
      announce(done ? success : "Nothing was done, because the state changed in the meantime.");
    }
  } catch { announce("The control plane is not responding."); }
  tag = null;
  show(true);
}

// Downloads a job's file through a signed URL, because a plain link cannot send the token.
async function download({ ns, key, name, start, size }) {
  try {
    const body = JSON.stringify({ key: decodeURIComponent(key), operation: "get" });
    const answer = await fetch(`v1/namespaces/${encodeURIComponent(ns)}/storages/jobs/presign`, { method: "POST", headers: headers({ "Content-Type": "application/json" }), body });
    if (!answer.ok) { announce(await problem(answer)); return; }
    const href = "v1/files/" + (await answer.json()).url.split("/").pop();    // relative, for a proxy with a path prefix
    const found = await fetch(href, { method: start ? "GET" : "HEAD" });      // with a start, it is a pack of small files
    if (!found.ok) { announce("The file is no longer stored on the control plane."); return; }
    const own = start && URL.createObjectURL((await found.blob()).slice(+start, +start + +size, "application/octet-stream"));
    element("a", "", { href: own || href, download: name }).click();
  } catch { announce("The control plane is not responding."); }
}

// -- the newest value of each job in a table -----------------------------------------------------------------

const newest = new Map();                                  // by journal, as text

function showNewest() {
  for (const cell of main.querySelectorAll("td.news:not(.error)")) {
    const text = [cell.dataset.reported, newest.get(cell.dataset.job)].filter(Boolean).join(" · ");
    if (cell.textContent !== text) cell.textContent = text;
  }
}

async function askNewest() {
  const { question, ns } = main.querySelector("#jobs")?.dataset ?? {};
  if (!question) return;
  try {
    const body = Uint8Array.from(atob(question), (char) => char.charCodeAt(0));
    const answer = await fetch(`v1/namespaces/${encodeURIComponent(ns)}/journals/newest`, { method: "POST", headers: headers({ "Content-Type": "application/x-msgpack", Accept: "application/x-msgpack" }), body });
    if (!answer.ok) return;
    for (const [journal, frames] of decode(new Uint8Array(await answer.arrayBuffer())).get("journals")) {
      const value = frames.map(([, frame]) => decode(frame.slice())).findLast(([kind]) => kind === 0)?.[2];
      if (value !== undefined) newest.set(journal, describe(rounded(value), 100).replace(/^\{(.*)\}$/, "$1"));
    }
    showNewest();
  } catch { /* the next refresh retries */ }
}

// Shortens the numbers of a dict, so that more of them fit in a table cell.
function rounded(item) {
  const value = scalar(item);
  if (value instanceof Map) return new Map([...value].map(([key, each]) => [key, rounded(each)]));
  return typeof value === "number" && !Number.isInteger(value) && Math.abs(value) < 1e4 ? Number(value.toPrecision(4)) : value;
}

// -- one job's streams -------------------------------------------------------------------------------------

let following = null;
function stop() { following?.abort(); following = null; }

function element(tag, text = "", more = {}) {
  const node = document.createElement(tag);
  node.textContent = text;
  for (const [name, value] of Object.entries(more)) node.setAttribute(name, value);
  return node;
}

function follow(live, ns, id) {
  stop();
  following = new AbortController();
  const signal = following.signal;
  const values = element("ol", "", { class: "values", tabindex: "0", "aria-label": "Values", hidden: "" });
  const log = element("pre", "", { class: "log", tabindex: "0", "aria-label": "Log", hidden: "" });
  const pictures = element("div", "", { class: "pictures" });
  const title = element("h2", "Values", { hidden: "" }), logTitle = element("h2", "Log", { hidden: "" });
  live.replaceChildren(title, values, logTitle, log, pictures);

  const news = { values: [], restart: false, log: [], logLength: 0, logRestart: false, pictures: [] };
  let large = null, waiting = false, closed = "", open = "", cost = 0;
  // All changes since the last paint are painted together, so that a fast job costs no more than a slow one.
  const schedulePaint = () => { if (!waiting) { waiting = true; setTimeout(flush, Math.min(Math.max(100, 4 * cost), 2000)); } };
  const flush = () => {
    waiting = false;
    if (signal.aborted) return;
    const began = performance.now();
    paint();
    cost = performance.now() - began;                     // a slow machine, or a large log, is painted less often
  };
  const paint = () => {
    if (news.restart) { values.replaceChildren(); news.restart = false; }
    if (news.values.length) {
      title.hidden = values.hidden = false;
      keepAtEnd(values, () => values.append(...news.values.splice(0).slice(-VALUES).map((value) => element("li", describe(value)))));
      while (values.childElementCount > VALUES) values.firstChild.remove();
    }
    if (news.logRestart) { closed = open = ""; log.textContent = ""; pictures.replaceChildren(); news.logRestart = false; }
    if (news.log.length) {
      const text = lines(open + news.log.join("").slice(-2 * LOG)), last = text.lastIndexOf("\n") + 1;
      news.log = []; news.logLength = 0;
      closed = (closed + text.slice(0, last)).slice(-LOG); open = text.slice(last);
      logTitle.hidden = log.hidden = false;
      keepAtEnd(log, () => { log.textContent = closed + open; });
    }
    for (const each of news.pictures.splice(0).slice(-PICTURES)) showDisplay(pictures, each);
  };

  stream(ns, id, signal, ([kind, , body, meta]) => {
    const total = kind === 2 && meta instanceof Map && meta.get("total");
    if (total) { large = { total, received: 0 }; return; }
    if (kind === 2) { news.values = []; news.restart = true; large = null; schedulePaint(); return; }
    if (kind === 1 && large) {
      large.received += body.length;
      if (large.received < large.total) return;
      news.values.push(new Large(large.total)); large = null;
    } else if (kind === 0) news.values.push(body);
    else return;
    if (news.values.length > 2 * VALUES) news.values.splice(0, VALUES);
    schedulePaint();
  });

  // A job that resumes from a snapshot withdraws its later output. See lakeshore/operations/rewinds.py.
  const withdrawn = [];
  let lastShown = -1;
  const clearLog = () => { news.log = []; news.logLength = 0; news.pictures = []; news.logRestart = true; schedulePaint(); };
  stream(ns, `${id}.log`, signal, ([kind, , body, meta], seq) => {
    if (kind === 2 && !(meta instanceof Map && meta.get("total"))) { clearLog(); return; }
    if (kind !== 0 || !(body instanceof Map)) return;
    if (body.has("rewind")) {
      const lastKept = Number(body.get("rewind"));
      if (!(lastShown > lastKept)) return;
      withdrawn.push([lastKept, seq]);
      lastShown = -1;
      clearLog();
      return READ_AGAIN;
    }
    if (withdrawn.some(([after, before]) => after < seq && seq < before)) return;
    lastShown = seq;
    const display = body.get("display"), text = body.get("text");
    if (body.get("clear")) clearLog();
    if (display instanceof Map) { news.pictures.push(display); if (news.pictures.length > PICTURES) news.pictures.shift(); }
    if (typeof text === "string") {
      news.log.push(text); news.logLength += text.length;
      if (news.logLength > 4 * LOG) { news.log = [news.log.join("").slice(-2 * LOG)]; news.logLength = news.log[0].length; }
    }
    schedulePaint();
  });
}

// Applies a change to a list, and keeps the list scrolled to the end if it was there before.
function keepAtEnd(node, change) {
  const below = node.scrollHeight - node.scrollTop - node.clientHeight < 40;
  change();
  if (below) node.scrollTop = node.scrollHeight;
}

// Returns the text as a terminal would leave it: without colors, and without what carriage returns overwrote.
function lines(text) {
  const plain = text.replace(/\x1b\[[0-9;?]*[ -\/]*[@-~]|\x1b\][^\x07\x1b]*(\x07|\x1b\\)?|\x1b./g, "").replace(/\r\n/g, "\n");
  const last = plain.lastIndexOf("\n") + 1;
  const visible = plain.slice(0, last).replace(/[^\n]*\r/g, "") + plain.slice(last).replace(/[^\n\r]*\r(?=[^\r])/g, "");
  const clean = visible.replace(/[\u0000-\u0008\u000b\u000c\u000e-\u001f\u007f-\u009f\u200b-\u200f\u2028-\u202e\u2060-\u206f\ufeff]/g, "\ufffd");
  return clean.length > LOG ? clean.slice(-LOG) : clean;
}

function showDisplay(parent, display) {
  const png = display.get("image/png"), jpeg = display.get("image/jpeg");
  const data = png || jpeg;
  if (data instanceof Uint8Array || typeof data === "string") {
    const base64 = typeof data === "string" ? data : btoa(Array.from(data, (byte) => String.fromCharCode(byte)).join(""));
    if (/^[A-Za-z0-9+\/=\s]+$/.test(base64)) {
      const alt = display.get("text/plain");
      parent.append(element("img", "", { alt: typeof alt === "string" ? alt.slice(0, 200) : "a figure from the job", src: `data:image/${png ? "png" : "jpeg"};base64,${base64}` }));
    }
  } else {
    const text = display.get("text/plain") ?? display.get("text/markdown");
    // This page draws only images and text, since a job's HTML could run scripts with the viewer's token.
    const removed = [...display.keys()].filter((mime) => mime !== "text/plain" && display.get(mime) !== text).slice(0, 4).join(", ");
    const note = removed ? `\n[not shown on this page: ${removed.slice(0, 200)}. Use %lakeshore stream in a notebook]` : "";
    if (typeof text === "string" || note) parent.append(element("pre", ((typeof text === "string" ? text.slice(0, 20000) : "") + note).trim()));
  }
  while (parent.childElementCount > PICTURES) parent.firstChild.remove();
}

// What `onFrame` returns to have `stream` read the journal again from its start.
const READ_AGAIN = Symbol("read again");

// Passes each frame of a journal to `onFrame` once, and resumes from the cursor after a broken connection. A proxy such as
// Jupyter's may buffer a response until it is complete, so a page that is served below a path prefix polls instead.
async function stream(ns, journal, signal, onFrame) {
  const polls = location.pathname !== "/", longest = polls ? 2000 : 10000;
  let since = -1, pauseMs = 200;
  requests: while (!signal.aborted) {
    try {
      const path = `v1/namespaces/${encodeURIComponent(ns)}/producer/invocations/${encodeURIComponent(journal)}/result/stream?since=${since}${polls ? "&wait=0" : ""}`;
      const answer = await fetch(path, { headers: headers({ Accept: "application/x-lakeshore-rows" }), signal, cache: "no-store" });
      if ([401, 403, 404].includes(answer.status)) return;
      if (answer.ok) {
        const finished = answer.headers.get("Lakeshore-Finished") === "1";
        const reader = answer.body.getReader();
        let buffer = new Uint8Array(65536), end = 0;          // bytes of an incomplete row
        for (;;) {
          const { value, done } = await reader.read();
          if (done) break;
          if (end + value.length > buffer.length) {
            const larger = new Uint8Array(Math.max(2 * buffer.length, end + value.length));
            larger.set(buffer.subarray(0, end)); buffer = larger;
          }
          buffer.set(value, end); end += value.length;
          let at = 0;
          while (at < end) {
            let row;
            try { row = decodeNext(buffer.subarray(0, end), at); } catch (error) { if (error instanceof Incomplete) break; throw error; }
            at = row.at;
            if (!Array.isArray(row.value)) continue;
            since = Number(row.value[0]); pauseMs = 200;
            let frame = null;
            try { frame = decode(row.value[1].slice()); } catch (error) {
              if (error instanceof RangeError) frame = [0, 0, new Large(row.value[1].length), null];
            }
            if (Array.isArray(frame) && onFrame(frame, since) === READ_AGAIN) {
              since = -1;
              await reader.cancel();
              continue requests;
            }
          }
          if (at) { buffer.copyWithin(0, at, end); end -= at; }
        }
        if (finished || ended()) return;
      }
    } catch { if (signal.aborted) return; }
    if (ended() && pauseMs >= 2000) return;
    await new Promise((resolve) => setTimeout(resolve, pauseMs));
    pauseMs = Math.min(pauseMs * 2, longest);
  }
}

function ended() { return main.querySelector("article[data-job]")?.dataset.ended === "yes"; }

// Fetches and displays a job's result after the job has finished.
async function result(outcome, ns, id) {
  if (!outcome || outcome.dataset.result) return;
  outcome.dataset.result = "requested";
  try {
    const answer = await fetch(`v1/namespaces/${encodeURIComponent(ns)}/invocations/${encodeURIComponent(id)}`, { headers: headers({ Accept: "application/x-msgpack" }) });
    if (!answer.ok) return;
    const row = decode(new Uint8Array(await answer.arrayBuffer())), packed = row.get("result");
    if (row.get("state") !== "succeeded" || !(packed instanceof Uint8Array) || packed[0] === 0xc0) return;
    const box = element("section", "", { "aria-label": "Result" });
    box.append(element("h2", "Result"), element("pre", describe(packed.length > 1048576 ? new Ext(0, packed) : decode(packed), 4000), { tabindex: "0" }));
    outcome.append(box);
  } catch { delete outcome.dataset.result; }
}

ages();
await enter();
if (form.hidden) show(true);
