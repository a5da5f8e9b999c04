// The field of a value: what comes out of it is what went in, but for what was typed or taken from a file.

import { nameOf } from './api.js';
import { copyButton } from './copy.js';
import { el } from './dom.js';
import { bytes, sizeOf } from './format.js';

/** Beyond these a field answers too slowly: longer values are shown by their beginning, and changed in files. */
const LONGEST = 100_000;
const MOST_LINES = 2_000;
const BEGINNING = 5_000;

const linesOf = (text) => text.split('\n').length;
const link = (words, onclick) => el('button', { type: 'button', class: 'link', onclick }, words);

/** A field for the value of a key. `changed` is called when somebody changes it. */
export class ValueField {
  constructor(key, changed) {
    Object.assign(this, { key, changed });
    this.area = el('textarea', {
      spellcheck: 'false',
      autocomplete: 'off',
      'aria-label': 'Value',
      placeholder: 'empty',
      oninput: changed,
    });
    this.beginning = el('pre', { class: 'beginning', tabindex: '0', 'aria-label': 'Beginning of the value' });
    this.note = el('p', { class: 'dim' });
    this.file = el('input', { type: 'file', hidden: true, onchange: () => this.read(this.file.files[0]) });
    this.element = el('div', { class: 'value' }, this.beginning, this.area, this.note, this.file);
    this.set('');
  }

  set(value) {
    this.value = value;
    this.taken = null;
    this.show(value);
  }

  show(text, trouble = '') {
    const lines = linesOf(text);
    const isLong = text.length > LONGEST || lines > MOST_LINES;
    // Fields have one kind of line end.
    this.lineEnd = /\r\n/.test(text) && !/\r(?!\n)|(?<!\r)\n/.test(text) ? '\r\n' : '\n';
    this.area.hidden = isLong;
    this.beginning.hidden = !isLong;
    this.beginning.textContent = isLong ? `${text.slice(0, BEGINNING)} …` : '';
    this.area.value = isLong ? '' : text;
    this.area.rows = Math.min(24, Math.max(4, lines + 1));
    this.typed = this.area.value;
    const lossy = text.includes('\ufffd') && 'Some bytes are no text and show as \ufffd: a change would lose them. ';
    const mixed =
      !isLong && this.lineEnd === '\n' && text.includes('\r') && 'Line ends are mixed: a change makes them all alike. ';
    this.note.replaceChildren(
      ...[trouble, lossy, mixed].filter(Boolean).map((words) => el('strong', {}, words)),
      isLong ? `The beginning of ${bytes(sizeOf(text))}` : bytes(sizeOf(text)),
      copyButton(() => this.get(), 'Copy the value'),
      link('Download', () => this.download()),
      link('Upload', () => this.file.click()),
    );
  }

  /** Takes the text of a file. */
  async read(file) {
    try {
      const decoder = new TextDecoder('utf-8', { fatal: true, ignoreBOM: true });
      this.taken = decoder.decode(await file.arrayBuffer());
      this.show(this.taken);
    } catch {
      this.show(this.get(), 'The file cannot be read, or is no text in UTF-8. ');
    }
    this.file.value = '';
    this.changed();
  }

  download() {
    const href = URL.createObjectURL(new Blob([this.get()]));
    el('a', { href, download: nameOf(this.key).replace(/[^\w.-]+/g, '_') || 'value' }).click();
    // The browser has begun to read it by then.
    setTimeout(() => URL.revokeObjectURL(href), 60_000);
  }

  /** Whether something else than was shown stands there. */
  get isChanged() {
    return this.taken !== null || this.area.value !== this.typed;
  }

  /** The value to be written. */
  get() {
    if (this.area.value !== this.typed) return this.area.value.replaceAll('\n', this.lineEnd);
    return this.taken ?? this.value;
  }
}
