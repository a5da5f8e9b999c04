// The field of a time to live: what is left of it, unless somebody types another.

import { el } from './dom.js';
import { span } from './format.js';

export class LifetimeField {
  constructor(typed) {
    this.input = el('input', {
      type: 'number',
      min: '1',
      step: '1',
      placeholder: 'for ever',
      'aria-label': 'Seconds to live',
      oninput: typed,
    });
    this.left = el('span', { class: 'dim' });
    this.element = el('div', { class: 'lifetime' }, 'Time to live ', this.input, ' seconds', this.left);
    this.set(undefined);
  }

  /** Takes over the seconds that a node has left. */
  set(seconds) {
    this.end = seconds === undefined ? null : performance.now() + seconds * 1000;
    this.typed = seconds === undefined ? '' : String(Math.max(1, seconds));
    this.input.value = this.typed;
    this.tick();
  }

  /** Takes over renewed seconds, without a change of what was typed. */
  renew(seconds) {
    if (!this.isChanged) this.set(seconds);
    else this.end = seconds === undefined ? null : performance.now() + seconds * 1000;
  }

  get rest() {
    return this.end === null ? undefined : Math.max(1, Math.round((this.end - performance.now()) / 1000));
  }

  /** Tells the rest anew. */
  tick() {
    this.left.textContent = this.end === null ? '' : `, ends in ${span(this.rest)}`;
  }

  get isChanged() {
    return this.input.value !== this.typed || !this.input.validity.valid;
  }

  /** The seconds to be written; nothing for ever. */
  get() {
    if (!this.isChanged) return this.rest;
    if (!this.input.validity.valid) throw new Error('the time to live is a whole number of seconds');
    return this.input.value === '' ? undefined : this.input.value;
  }
}
