// Decodes msgpack with the extensions of lakeshore/wire, and formats values as text. Nothing here creates HTML.

const utf8 = new TextDecoder("utf-8", { fatal: false });

export class Incomplete extends Error {}          // more bytes are needed

export class Ext {
  constructor(code, bytes) { this.code = code; this.bytes = bytes; }
}

// A value that is too large for one frame. Only its size is known.
export class Large {
  constructor(bytes) { this.bytes = bytes; }
}

const MAX_VALUES = 200000;                         // per frame: a single byte can encode a value, and each value needs memory

// Decodes the value at offset `at`, and returns {value, at}. Maps become a Map, because keys can have any type.
export function decodeNext(bytes, at = 0, depth = 0, budget = { left: MAX_VALUES }) {
  if (--budget.left < 0) throw new RangeError("too many values");
  if (depth > 64) return { value: "…", at: bytes.length };
  const view = new DataView(bytes.buffer, bytes.byteOffset, bytes.byteLength);
  const need = (n) => { if (at + n > bytes.length) throw new Incomplete(); const from = at; at += n; return from; };
  const u8 = () => view.getUint8(need(1)), u16 = () => view.getUint16(need(2)), u32 = () => view.getUint32(need(4));
  const part = (n) => { const from = need(n); return bytes.subarray(from, from + n); };
  const text = (n) => utf8.decode(part(n));
  const items = (n) => {
    if (n > bytes.length - at) throw new Incomplete();
    const list = [];
    for (let i = 0; i < n; i++) { const item = decodeNext(bytes, at, depth + 1, budget); list.push(item.value); at = item.at; }
    return list;
  };
  const pairs = (n) => { const flat = items(2 * n), all = []; for (let i = 0; i < n; i++) all.push([flat[2 * i], flat[2 * i + 1]]); return new Map(all); };
  const ext = (n) => { const code = view.getInt8(need(1)); return new Ext(code, part(n)); };
  const kind = u8();
  let value;
  if (kind < 0x80) value = kind;
  else if (kind < 0x90) value = pairs(kind & 15);
  else if (kind < 0xa0) value = items(kind & 15);
  else if (kind < 0xc0) value = text(kind & 31);
  else if (kind >= 0xe0) value = kind - 256;
  else switch (kind) {
    case 0xc0: value = null; break;
    case 0xc2: value = false; break;
    case 0xc3: value = true; break;
    case 0xc4: value = part(u8()); break;
    case 0xc5: value = part(u16()); break;
    case 0xc6: value = part(u32()); break;
    case 0xc7: value = ext(u8()); break;
    case 0xc8: value = ext(u16()); break;
    case 0xc9: value = ext(u32()); break;
    case 0xca: value = view.getFloat32(need(4)); break;
    case 0xcb: value = view.getFloat64(need(8)); break;
    case 0xcc: value = u8(); break;
    case 0xcd: value = u16(); break;
    case 0xce: value = u32(); break;
    case 0xcf: value = view.getBigUint64(need(8)); break;
    case 0xd0: value = view.getInt8(need(1)); break;
    case 0xd1: value = view.getInt16(need(2)); break;
    case 0xd2: value = view.getInt32(need(4)); break;
    case 0xd3: value = view.getBigInt64(need(8)); break;
    case 0xd4: case 0xd5: case 0xd6: case 0xd7: case 0xd8: value = ext(1 << (kind - 0xd4)); break;
    case 0xd9: value = text(u8()); break;
    case 0xda: value = text(u16()); break;
    case 0xdb: value = text(u32()); break;
    case 0xdc: value = items(u16()); break;
    case 0xdd: value = items(u32()); break;
    case 0xde: value = pairs(u16()); break;
    case 0xdf: value = pairs(u32()); break;
    default: throw new Error("invalid msgpack");
  }
  return { value, at };
}

export function decode(bytes) { return decodeNext(bytes).value; }

const NAMES = { 2: "tensor", 3: "image", 19: "table", 20: "table", 21: "table", 23: "slice", 25: "pattern" };
const ASCII = new Set([6, 7, 8, 9, 11, 18]);

// Formats a value as a string of at most `limit` characters.
export function describe(value, limit = 400) {
  const text = format(value, limit, 0);
  return text.length > limit ? text.slice(0, limit - 1) + "…" : text;
}

function format(value, limit, depth) {
  if (depth > 8) return "…";
  if (value === null || value === undefined) return "None";
  if (value === true) return "True";
  if (value === false) return "False";
  if (typeof value === "bigint") return value.toString();
  if (typeof value === "number") return Number.isInteger(value) ? String(value) : String(Number(value.toPrecision(7)));
  if (typeof value === "string") return depth ? JSON.stringify(value.slice(0, limit)) : value.slice(0, limit + 1);
  if (value instanceof Uint8Array) return `bytes (${size(value.length)})`;
  if (value instanceof Large) return `a value of ${size(value.bytes)}`;
  if (value instanceof Ext) {
    const number = scalar(value);
    return number === value ? formatExt(value, limit, depth) : format(number, limit, depth);
  }
  const parts = [];
  let length = 0;
  const named = value instanceof Map;
  for (const item of value) {
    const part = named
      ? (typeof item[0] === "string" ? item[0] : format(item[0], limit, depth + 1)) + ": " + format(item[1], limit, depth + 1)
      : format(item, limit, depth + 1);
    parts.push(part);
    length += part.length + 2;
    if (length > limit) { parts.push("…"); break; }
  }
  return named ? `{${parts.join(", ")}}` : `[${parts.join(", ")}]`;
}

// Readers of one item, by the name of its dtype in NumPy and in PyTorch. The argument is true for little-endian.
const ITEMS = new Map([
  ["b1 bool", (view) => view.getUint8(0) !== 0],
  ["i1 int8", (view) => view.getInt8(0)],
  ["u1 uint8", (view) => view.getUint8(0)],
  ["i2 int16", (view, little) => view.getInt16(0, little)],
  ["u2 uint16", (view, little) => view.getUint16(0, little)],
  ["i4 int32", (view, little) => view.getInt32(0, little)],
  ["u4 uint32", (view, little) => view.getUint32(0, little)],
  ["i8 int64", (view, little) => view.getBigInt64(0, little)],
  ["u8 uint64", (view, little) => view.getBigUint64(0, little)],
  ["f2 float16", (view, little) => half(view.getUint16(0, little))],
  ["f4 float32", (view, little) => view.getFloat32(0, little)],
  ["f8 float64", (view, little) => view.getFloat64(0, little)],
  ["bfloat16", (view) => new Float32Array(Uint32Array.of(view.getUint16(0, true) << 16).buffer)[0]],
].flatMap(([names, read]) => names.split(" ").map((name) => [name, read])));

function half(bits) {
  const exponent = (bits >> 10) & 31, fraction = (bits & 1023) / 1024, sign = bits >> 15 ? -1 : 1;
  if (exponent === 31) return fraction ? NaN : sign * Infinity;
  return sign * (exponent ? (1 + fraction) * 2 ** (exponent - 15) : fraction * 2 ** -14);
}

// Returns the number in a NumPy scalar, or in an array or tensor without dimensions. Any other value is returned as it is.
export function scalar(value) {
  if (!(value instanceof Ext) || ![1, 2, 17].includes(value.code) || value.bytes.length > 256) return value;
  try {
    const fields = decode(value.bytes), [dtype, shape] = fields, raw = fields.at(-1);
    const read = ITEMS.get(dtype.replace(/^[<>|=]/, ""));
    if (read && shape.length === 0) return read(new DataView(raw.buffer, raw.byteOffset, raw.byteLength), dtype[0] !== ">");
  } catch { /* a structured or damaged value is described by `formatExt` */ }
  return value;
}

function formatExt(ext, limit, depth) {
  try {
    if (ext.code === 1 || ext.code === 17) {
      const [dtype, shape] = decode(ext.bytes);
      return `array ${typeof dtype === "string" ? dtype.replace(/^[<>|=]/, "") : "structured"} (${shape.join(", ")})`;
    }
    if (ext.code === 27) {
      const [mark, code, head, names] = decode(ext.bytes);
      if (mark instanceof Uint8Array) {            // stored as content; each content name ends with its size
        if (code === 1) return formatExt(new Ext(code, head), limit, depth);
        return `a value of ${size(names.reduce((sum, name) => sum + Number(name.split("-")[1]), 0))}`;
      }
    }
    if (ext.code === 5 || ext.code === 15 || ext.code === 16) {
      const inner = format(decode(ext.bytes), limit, depth + 1).slice(1, -1);
      return ext.code === 5 ? `(${inner})` : `{${inner}}`;
    }
    if (ASCII.has(ext.code)) return utf8.decode(ext.bytes).replace(/(?<=.)\/\.$/, "").slice(0, limit);
  } catch { /* a damaged value is described by its size */ }
  return `${NAMES[ext.code] || `value of kind ${ext.code}`} (${size(ext.bytes.length)})`;
}

function size(n) {
  return n < 1024 ? `${n} B` : n < 1048576 ? `${(n / 1024).toFixed(1)} KiB` : `${(n / 1048576).toFixed(1)} MiB`;
}
