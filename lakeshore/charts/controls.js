// Smoothing, zoom and the choice of scale for the plots of plot.py, which describes the data.
// A plot's HTML is replaced on every update, so nothing here keeps an element: the user's choices are stored by
// cell and plot, and each new element applies them. Only whole lines may be comments, since plot.py strips them.
(() => {
  const TAG = "lakeshore-plot-v2";
  if (customElements.get(TAG)) return;
  const UNITS_X = 900, UNITS_Y = 400, STRIPS = 40, ROWS = 5, LEAST_DRAG = 12;
  const sheet = new CSSStyleSheet();
  sheet.replaceSync(`
    :host{display:flex;flex-wrap:wrap;justify-content:end;align-items:center;gap:4px;padding-bottom:3px;font-size:11px;line-height:16px;white-space:nowrap}
    @media print{:host{display:none}}
    label{display:flex;flex:1 0 80px;max-width:112px;align-items:center;gap:4px;margin-right:4px;opacity:.8}
    input{appearance:none;flex:1;width:0;height:16px;margin:0;background:linear-gradient(#888,#888) 50%/100% 2px no-repeat;accent-color:#3b74d8;cursor:pointer;touch-action:none}
    button{font:inherit;color:inherit;background:none;border:1px solid #8886;border-radius:4px;padding:0 6px;opacity:.8;cursor:pointer}
    button[aria-pressed=true]{background:#3b74d833;border-color:#3b74d8}
    button:disabled{opacity:.35;cursor:default}`);
  const CONTROLS = `
    <label>Smooth<input id=smooth type=range min=0 max=1 step=0.05></label>
    <button id=log title="Use a logarithmic y axis">Log</button>
    <button id=zoom title="Show the later half. To zoom elsewhere, drag across the plot.">Zoom</button>
    <button id=reset title="Show the whole curves">Reset</button>`;

  // -- numbers and axes

  const clamp = (value, low, high) => Math.min(Math.max(value, low), high);
  const exact = (value) => Number(value.toPrecision(12));

  function text(value) {
    const size = Math.abs(value = exact(value));
    const plain = !size || (size >= 1e-3 && size < 1e12) ? String(value) : value.toExponential().replace("+", "");
    return plain.replaceAll("-", "\u2212");
  }

  // Abbreviates the ticks of an axis only if none of them then needs more than one decimal.
  function labels(ticks) {
    const largest = Math.max(...ticks.map(Math.abs)), [unit, suffix] = largest < 1e6 ? [1e3, "k"] : [1e6, "M"];
    const isShort = largest >= 1e4 && largest < 1e12 && ticks.every((tick) => tick % (unit / 10) === 0);
    return ticks.map((tick) => (isShort && tick ? text(tick / unit) + suffix : text(tick)));
  }

  function roundTicks(low, high, leastStep = 0) {
    const rough = (high - low) / 6, power = 10 ** Math.floor(Math.log10(rough));
    const step = Math.max(leastStep, power * ([1, 2, 5].find((factor) => power * factor >= rough) ?? 10));
    const first = Math.ceil(low / step);
    return [0, 1, 2, 3, 4, 5, 6].map((n) => exact((first + n) * step)).filter((tick) => tick <= high);
  }

  function logTicks(low, high) {
    if (high < 10 * low) return roundTicks(low, high);
    const first = Math.floor(Math.log10(low)), last = Math.ceil(Math.log10(high)), stride = Math.ceil((last - first) / 6);
    const ticks = [];
    for (let power = first; power <= last; power += stride) {
      for (const factor of high < 200 * low ? [1, 2, 5] : [1]) ticks.push(Number(`${factor}e${power}`));
    }
    return ticks.filter((tick) => low <= tick && tick <= high);
  }

  function axis([low, high], isLog, leastStep) {
    const size = Math.max(Math.abs(low), Math.abs(high));
    if (high - low <= size * 1e-9) [low, high] = [low - (size / 10 || 1), high + (size / 10 || 1)];
    const [to, from] = isLog ? [Math.log, Math.exp] : [Number, Number];
    const ticks = isLog ? logTicks(low, high) : roundTicks(low, high, leastStep);
    return {
      low, high, ticks,
      labels: labels(ticks),
      fraction: (value) => (to(value) - to(low)) / (to(high) - to(low)),
      at: (fraction) => from(to(low) + fraction * (to(high) - to(low))),
    };
  }

  const range = (values) => [Math.min(...values), Math.max(...values)];

  // -- lines

  // A point is x, y and its group: the values that it stands for. See thinning.py.
  function parseLine([label, strides, values, merged = ""]) {
    let place = 0;
    const ys = values.split(" ").map(Number), groups = merged.split(" ");
    const points = strides.split(" ").map((stride, n) => {
      const x = exact(place += Number(stride));
      const [size, shift, mean] = groups[n] ? groups[n].split(",").map(Number) : [1, 0, ys[n]];
      return [x, ys[n], { size, centre: x + shift, mean }];
    });
    return { label, points };
  }

  // A centred Gaussian average of all values, which does not lag behind the curve. It cannot be finer than the groups.
  function smoothed(points, amount, span) {
    const groups = points.map(([, , group]) => group).filter(({ mean }) => !isNaN(mean));
    const gap = (points.at(-1)[0] - points[0][0]) / points.length;
    const finest = groups.some(({ size }) => size > 1) ? 0.7 * gap : 0;
    const width = Math.max(finest, amount * gap) + amount ** 2 * span / 20 || 1;
    return points.map(([x, y, own]) => {
      if (isNaN(y)) return [x, y];
      let sum = 0, weights = 0;
      for (const { size, centre, mean } of groups) {
        const distance = Math.abs(centre - x) / width, weight = distance < 3 ? size * Math.exp(-(distance ** 2) / 2) : 0;
        sum += weight * mean;
        weights += weight;
      }
      return [x, weights ? sum / weights : own.mean];
    });
  }

  // Returns the values of a line within a range of x, including those at which it enters and leaves the range.
  function valuesWithin(points, x, isLog) {
    return points.flatMap(([place, value], n) => {
      const [before, earlier] = points[n - 1] ?? [place, value];
      const crossed = [x.low, x.high].filter((edge) => before < edge && edge < place);
      const shares = crossed.map((edge) => (edge - before) / (place - before));
      const edges = shares.map((share) => (isLog ? earlier * (value / earlier) ** share : earlier + (value - earlier) * share));
      return x.low <= place && place <= x.high ? [...edges, value] : edges;
    });
  }

  function steps(points, x, y) {
    let command = "M";
    return points.map(([place, value]) => {
      const at = [UNITS_X * x.fraction(place), UNITS_Y * (1 - y.fraction(value))];
      const step = isFinite(at[1]) ? `${command}${at.map((each) => clamp(each, -1e7, 1e7).toFixed(1))}l0 0` : "";
      command = step ? "L" : "M";
      return step;
    }).join("");
  }

  // Returns the text of one strip, like hover.py.
  function valuesAt(data, wanted) {
    const nearest = (points, place) => points.reduce((a, b) => (Math.abs(b[0] - place) <= Math.abs(a[0] - place) ? b : a));
    const lines = data.lines.map(({ label, points }) => [label, points.filter(([, y]) => !isNaN(y))]);
    const [place] = nearest(lines.flatMap(([, points]) => points), wanted);
    const where = (x) => x.toLocaleString("en", { maximumSignificantDigits: Number.isInteger(x) ? 15 : 4 });
    const spanning = lines.filter(([, points]) => points[0][0] <= place && place <= points.at(-1)[0]);
    const rows = spanning.map(([label, points]) => [label, ...nearest(points, place)]);
    if (lines.length > ROWS) rows.sort((a, b) => (data.goal < 0 ? a[2] - b[2] : b[2] - a[2]));
    const texts = rows.slice(0, ROWS).map(([label, x, y]) => `${label}: ${text(y)}${x === place ? "" : ` at ${where(x)}`}`);
    return [`${data.xName} ${where(place)}`, ...texts, ...(rows.length > ROWS ? [`and ${rows.length - ROWS} more`] : [])].join("\n");
  }

  // -- drawing

  // Returns the image of picture.py with other axes and lines. Its colours and line styles are kept.
  function redrawn(source, data, { x, y, left, remark, smooth }) {
    const comma = source.indexOf(",") + 1;
    const image = new DOMParser().parseFromString(decodeURIComponent(source.slice(comma)), "image/svg+xml");
    const frame = image.documentElement.firstChild, [yLabels, xLabels, yName, canvas] = frame.children;
    const set = (node, values) => { for (const name in values) node.setAttribute(name, values[name]); return node; };
    const percent = (fraction) => `${100 * fraction}%`;
    const right = parseFloat(frame.getAttribute("x")) + parseFloat(frame.getAttribute("width"));
    set(frame, { x: `${left}%`, width: `${right - left}%` });
    yLabels.innerHTML = y.ticks.map((tick, n) => `<text y="${percent(1 - y.fraction(tick))}">${y.labels[n]}</text>`).join("");
    const xName = xLabels.lastChild;
    xLabels.innerHTML = x.ticks.map((tick, n) => `<text x="${percent(x.fraction(tick))}" y="100%">${x.labels[n]}</text>`).join("");
    xLabels.append(xName);
    if (smooth && data.isSample) xName.append(" \u00b7 smoothing is approximate");
    set(yName.firstChild, { y: -11 - 7 * longest(y) }).textContent = remark;
    for (const dot of frame.querySelectorAll("circle")) dot.remove();

    const [grid, ...paths] = canvas.children;
    const rows = y.ticks.map((tick) => `M0 ${UNITS_Y * (1 - y.fraction(tick))}H${UNITS_X}`);
    set(grid, { d: [...rows, ...x.ticks.map((tick) => `M${UNITS_X * x.fraction(tick)} ${UNITS_Y}v12`)].join("") });
    const clipped = frame.appendChild(set(canvas.cloneNode(), { overflow: "hidden" }));
    paths.forEach((path, n) => {
      const { points } = data.lines[n];
      set(path, { d: steps(points, x, y) });
      if (points.length === 1) set(path, { "stroke-width": 6 });
      clipped.append(path);
      if (!smooth) return;
      clipped.prepend(set(path.cloneNode(), { opacity: 0.35, "stroke-width": 1.2 }));
      set(path, { d: steps(smoothed(points, smooth, data.x[1] - data.x[0]), x, y) });
    });
    return source.slice(0, comma) + encodeURIComponent(new XMLSerializer().serializeToString(image));
  }

  const longest = (y) => Math.max(...y.labels.map((label) => label.length));

  // Returns the axes for a user's choices. A zoom without an upper end follows new points.
  function layout(data, { isLog = data.isLog, xs, ys, smooth }) {
    const x = axis(xs ? [xs[0], Math.min(xs[1], data.x[1])] : data.x, false, Number(data.isWhole));
    const values = data.lines.flatMap(({ points }) => valuesWithin(points, x, isLog)).filter((value) => !isNaN(value));
    const drawable = values.filter((value) => !isLog || value > 0);
    const fitted = drawable.filter((value) => value <= (data.top ?? Infinity));
    const whole = axis(fitted.length ? range(fitted) : [1, 10], isLog);
    const y = axis(ys ?? [whole.at(-0.02), whole.at(1.02)], isLog);
    const remarks = [
      isLog && "log scale",
      drawable.length < values.length && "only values > 0",
      !ys && fitted.length < drawable.length && "top cut off",
    ];
    const remark = remarks.filter(Boolean).join(", ");
    const room = longest(y) + (remark ? 2 : 0);
    return { x, y, remark, smooth, isLog, left: data.lefts[[3, 5, 7].filter((most) => room > most).length] };
  }

  // -- the element

  const choices = new WeakMap();

  // Follows the pointer on the document, since the element on which a drag began may be replaced.
  function drag(event, onMove, onEnd) {
    event.preventDefault();
    const ended = new AbortController(), options = { signal: ended.signal, capture: true };
    addEventListener("pointermove", onMove, options);
    for (const type of ["pointerup", "pointercancel"]) addEventListener(type, (last) => { ended.abort(); onEnd?.(last); }, options);
    onMove(event);
  }

  customElements.define(TAG, class extends HTMLElement {
    connectedCallback() {
      if (!this.shadowRoot) this.build();
      const cell = this.closest(".jp-Cell, .output_container") ?? document;
      if (!choices.has(cell)) choices.set(cell, new Map());
      const ofCell = choices.get(cell);
      if (!ofCell.has(this.data.key)) ofCell.set(this.data.key, { smooth: 0, plots: new Set() });
      const view = this.view = ofCell.get(this.data.key);
      view.plots.add(this);
      // A curve that has become shorter belongs to another job, to which the zoom does not apply.
      if (this.checkVisibility?.() !== false && view.xs?.[0] >= this.data.x[1]) view.xs = view.ys = undefined;
      this.draw();
      if (view.focus && document.activeElement === document.body) this.control(view.focus).focus({ preventScroll: true });
    }

    disconnectedCallback() { this.view.plots.delete(this); }

    control(id) { return this.shadowRoot.getElementById(id); }

    build() {
      this.data = JSON.parse(this.dataset.plot);
      this.data.lines = this.data.lines.map(parseLine);
      this.image = this.previousElementSibling.querySelector("img");
      this.hover = this.previousElementSibling.querySelector(".lk-hover");
      this.original = { source: this.image.getAttribute("src"), strips: [...this.hover.children], classes: this.hover.className };
      this.attachShadow({ mode: "open" }).innerHTML = CONTROLS;
      this.shadowRoot.adoptedStyleSheets = [sheet];
      this.dataset.lmSuppressShortcuts = "true";
      this.hover.style.cursor = "crosshair";

      const reset = () => this.choose({ xs: undefined, ys: undefined });
      const actions = {
        log: () => this.choose({ isLog: !layout(this.data, this.view).isLog, ys: undefined }),
        zoom: () => this.choose({ xs: [layout(this.data, this.view).x.at(0.5), this.view.xs?.[1] ?? Infinity], ys: undefined }),
        reset,
      };
      for (const [id, act] of Object.entries(actions)) {
        // A click is lost if an update replaces the button while it is down. The keyboard's clicks have no detail.
        this.control(id).onpointerdown = (event) => { if (!event.button && !event.target.disabled) act(); };
        this.control(id).onclick = (event) => { if (!event.detail) act(); };
      }
      const slider = this.control("smooth");
      slider.oninput = () => this.choose({ smooth: slider.valueAsNumber });
      slider.onpointerdown = (event) => {
        const { left, width } = slider.getBoundingClientRect();
        drag(event, ({ clientX }) => this.choose({ smooth: Math.round(20 * clamp((clientX - left - 8) / (width - 16), 0, 1)) / 20 }));
      };
      this.onmousedown = (event) => event.preventDefault();
      this.shadowRoot.addEventListener("focusin", ({ target }) => { this.view.focus = target.id; });
      this.shadowRoot.addEventListener("focusout", () => setTimeout(() => { if (this.isConnected && !this.shadowRoot.activeElement) this.view.focus = undefined; }));
      this.hover.onpointerdown = (event) => { if (!event.button && event.pointerType !== "touch") this.select(event); };
      this.hover.ondblclick = reset;
    }

    choose(changes) {
      Object.assign(this.view, changes);
      for (const plot of this.view.plots) plot.draw();
    }

    isChanged() {
      const { smooth, xs, isLog = this.data.isLog } = this.view;
      return Boolean(smooth || xs) || isLog !== this.data.isLog;
    }

    // Zooms to the rectangle that the user drags. After a horizontal drag, the y axis fits the values.
    select(start) {
      const box = this.hover.getBoundingClientRect(), band = document.body.appendChild(document.createElement("div"));
      const { x, y } = this.isChanged() ? layout(this.data, this.view) : { x: axis(this.data.x), y: axis(this.data.y, this.data.isLog) };
      const rectangle = ({ clientX, clientY }) => {
        const [left, right] = range([start.clientX, clamp(clientX, box.left, box.right)]);
        const isFlat = Math.abs(clientY - start.clientY) < LEAST_DRAG;
        const [top, bottom] = isFlat ? [box.top, box.bottom] : range([start.clientY, clamp(clientY, box.top, box.bottom)]);
        return { left, right, top, bottom, isFlat };
      };
      drag(start, (event) => {
        const { left, right, top, bottom } = rectangle(event);
        band.style.cssText = `position:fixed;z-index:9999;pointer-events:none;background:#3b74d833;left:${left}px;top:${top}px;width:${right - left}px;height:${bottom - top}px`;
      }, (event) => {
        band.remove();
        const { left, right, top, bottom, isFlat } = rectangle(event);
        if (event.type !== "pointerup" || right - left < LEAST_DRAG) return;
        const xs = [left, right].map((at) => x.at((at - box.left) / box.width));
        if (right >= box.right - 1 && x.high >= this.data.x[1]) xs[1] = Infinity;
        this.choose({ xs, ys: isFlat || bottom === top ? undefined : [bottom, top].map((at) => y.at((box.bottom - at) / box.height)) });
      });
    }

    draw() {
      const { data, view, original, hover } = this;
      this.control("smooth").value = view.smooth;
      this.control("log").setAttribute("aria-pressed", view.isLog ?? data.isLog);
      this.control("reset").disabled = !view.xs;
      if (!this.isChanged()) {
        if (this.image.getAttribute("src") === original.source) return;
        this.image.src = original.source;
        hover.className = original.classes;
        hover.replaceChildren(...original.strips);
        return;
      }
      const shown = layout(data, view);
      this.image.src = redrawn(original.source, data, shown);
      hover.className = `lk-hover lk-left-${shown.left}`;
      hover.replaceChildren(...Array.from({ length: STRIPS + 1 }, (_, n) => {
        const strip = document.createElement("i");
        strip.dataset.values = valuesAt(data, shown.x.at(n / STRIPS));
        if (n === STRIPS / 2) strip.className = "lk-half";
        return strip;
      }));
    }
  });
})();
