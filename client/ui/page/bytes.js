// Conversions for v3 keys and values, which are arbitrary bytes.

import { escapeInvisible } from './dom.js';

/** @typedef {string} Bytes One character per byte, as `atob` returns. Sorts like keys in the store. */

const decoder = new TextDecoder('utf-8', { fatal: true, ignoreBOM: true });

/** @type {(bytes: Bytes) => Uint8Array} */
export const toArray = (bytes) => new Uint8Array(bytes.length).map((_, at) => bytes.charCodeAt(at));

/** @type {(array: Uint8Array) => Bytes} */
export const fromArray = (array) => array.reduce((bytes, byte) => bytes + String.fromCharCode(byte), '');

/** @type {(text: string) => Bytes} */
export const fromText = (text) => fromArray(new TextEncoder().encode(text));

/** @param {Bytes} bytes @returns {?string} Null unless the bytes are UTF-8. */
export function toText(bytes) {
  try {
    return decoder.decode(toArray(bytes));
  } catch {
    return null;
  }
}

/** @type {(byte: string) => string} */
const hex = (byte) => byte.charCodeAt(0).toString(16).padStart(2, '0');

/** @type {(key: Bytes) => string} Writes unprintable bytes and outer spaces as `\xNN`, and a backslash as `\\`. */
export const escapeKey = (key) =>
  key.replaceAll('\\', '\\\\').replace(/[\xc2-\xf4][\x80-\xbf]+|[^ -~]|^ | $/g, (sequence) => {
    const text = toText(sequence)?.trim();
    return text && escapeInvisible(text) === text && fromText(text) === sequence
      ? text
      : sequence.replace(/./gs, (byte) => `\\x${hex(byte)}`);
  });

/** @type {(text: string) => Bytes} The inverse of `escapeKey`. */
export const unescapeKey = (text) =>
  fromText(text).replace(/\\\\|\\x([\da-fA-F]{2})/g, (_, code) => (code ? String.fromCharCode(`0x${code}`) : '\\'));

/** @type {(bytes: Bytes, width: number) => string} Lines of offset, `width` bytes and their ASCII characters. */
export const hexDump = (bytes, width) =>
  bytes.replace(new RegExp(`.{1,${width}}`, 'gs'), (line, offset) => {
    const digits = [...line].map(hex).join(' ');
    return `${offset.toString(16).padStart(4, '0')}  ${digits.padEnd(3 * width)} ${line.replace(/[^ -~]/g, '.')}\n`;
  });
