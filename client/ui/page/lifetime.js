// The TTL field. It keeps the remaining TTL unless the user enters a new one.

import { el } from './dom.js';
import { duration } from './format.js';

export class TtlField {
  constructor(onInput) {
    this.input = el('input', {
      type: 'number',
      min: '1',
      step: '1',
      placeholder: 'no expiry',
      'aria-label': 'TTL in seconds',
      oninput: onInput,
    });
    this.left = el('span', { class: 'dim' });
    this.element = el('div', { class: 'lifetime' }, 'Time to live ', this.input, ' seconds', this.left);
    this.set(undefined);
  }

  /** Sets the remaining TTL in seconds. */
  set(seconds) {
    this.end = seconds === undefined ? null : performance.now() + seconds * 1000;
    this.initialText = seconds === undefined ? '' : String(Math.max(1, seconds));
    this.input.value = this.initialText;
    this.tick();
  }

  /** Applies a TTL refresh without overwriting the user's input. */
  renew(seconds) {
    if (!this.isChanged) this.set(seconds);
    else this.end = seconds === undefined ? null : performance.now() + seconds * 1000;
  }

  get remaining() {
    return this.end === null ? undefined : Math.max(1, Math.round((this.end - performance.now()) / 1000));
  }

  /** Updates the countdown. */
  tick() {
    this.left.textContent = this.end === null ? '' : `, expires in ${duration(this.remaining)}`;
  }

  get isChanged() {
    return this.input.value !== this.initialText || !this.input.validity.valid;
  }

  /** The TTL to write, in seconds; undefined means no expiry. */
  get() {
    if (!this.isChanged) return this.remaining;
    if (!this.input.validity.valid) throw new Error('the time to live must be a whole number of seconds');
    return this.input.value === '' ? undefined : this.input.value;
  }
}
