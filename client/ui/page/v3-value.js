// The field for a v3 value. Only text that a textarea preserves is editable; other values are changed by upload.

import { fromArray, fromText, hexDump, toArray, toText } from './bytes.js';
import { el, update } from './dom.js';
import { bytes } from './format.js';
import { download, isTooLong, link } from './value.js';

/** How much of a binary or long value is shown. A download has all of it. */
const MAX_PREVIEW_BYTES = 4_096;
/** No store accepts a larger write, so larger files are rejected unread. */
const MAX_UPLOAD_BYTES = 2 * 1024 * 1024;

export class BytesField {
  /** @param {string} name For downloads. @param {string} value @param {() => void} [changed] Read-only without it. */
  constructor(name, value, changed) {
    Object.assign(this, { name, changed, preview: el('pre', { tabindex: '0' }), note: el('p', { class: 'dim' }) });
    this.area = el('textarea', { spellcheck: 'false', 'aria-label': 'Value', placeholder: 'empty', oninput: changed });
    this.file = changed && el('input', { type: 'file', hidden: true, onchange: () => this.upload(this.file.files[0]) });
    this.element = el('div', { class: 'value' }, this.preview, changed && this.area, this.note, this.file);
    this.set(value);
  }

  /** @param {import('./bytes.js').Bytes} value @param {{asHex?: boolean, warning?: string}} [options] */
  set(value, { asHex = false, warning = '' } = {}) {
    const text = /[\0-\x08\x0b\x0c\x0e-\x1f]/.test(value) ? null : toText(value);
    const isHex = asHex || text === null;
    const isMixed = !isHex && value.includes('\r') && /\r(?!\n)|(?<!\r)\n/.test(value);
    const isEditable = Boolean(this.changed) && !isHex && !isMixed && !isTooLong(text);
    const whole = isHex ? value : text;
    const part = isEditable ? '' : whole.slice(0, MAX_PREVIEW_BYTES);
    Object.assign(this.area, { hidden: !isEditable, value: isEditable ? text : '' });
    Object.assign(this.preview, { hidden: isEditable, className: isHex ? 'beginning hex' : 'beginning' });
    this.preview.textContent = isHex ? hexDump(part, window.innerWidth < 1280 ? 8 : 16) : part;
    Object.assign(this, { value, initialText: this.area.value });
    const size = `${!isEditable && part !== whole ? 'The beginning of ' : ''}${bytes(value.length)}`;
    update(this.note, [warning, size, isHex, isMixed, text === null], () => [
      warning && el('strong', {}, warning),
      isMixed && this.changed && el('strong', {}, 'Line endings are mixed: change this value by upload.'),
      text === null ? `${size}, binary` : size,
      text !== null && link(isHex ? 'Text' : 'Hex', () => this.set(this.get(), { asHex: !isHex })),
      link('Download', () => download(this.name, toArray(this.get()))),
      this.changed && link('Upload', () => this.file.click()),
    ]);
  }

  /** @param {File} file */
  async upload(file) {
    try {
      if (file.size > MAX_UPLOAD_BYTES) throw new Error('a value has at most 2 MiB');
      this.set(fromArray(new Uint8Array(await file.arrayBuffer())));
    } catch (error) {
      this.set(this.get(), { warning: `Not uploaded: ${error.message}` });
    }
    this.file.value = '';
    this.changed();
  }

  /** @returns {import('./bytes.js').Bytes} The value to be written, with the original line endings. */
  get() {
    const text = this.area.value;
    if (text === this.initialText) return this.value;
    return fromText(this.value.includes('\r\n') ? text.replaceAll('\n', '\r\n') : text);
  }
}
