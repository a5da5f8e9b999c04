// One key that can be edited. A save counts only if the key still is as it was shown.

import { EXISTS, NOT_FOUND, read, write } from './api.js';
import { el } from './dom.js';
import { LifetimeField } from './lifetime.js';
import { isGone } from './tree.js';
import { trouble } from './trouble.js';
import { unchanged } from './unchanged.js';
import { ValueField } from './value.js';

/** A renewed time to live is no event: keys that have one are read again this often. */
const RENEWAL_MS = 5_000;
/** What is shown of the value that somebody else wrote. */
const THEIRS = 2_000;

const button = (words, onclick, kind) => el('button', { type: 'button', class: kind, onclick }, words);

export class Editor {
  /** `deleted` is called when the key is to be deleted. */
  constructor(node, deleted) {
    const typed = () => this.typed();
    this.value = new ValueField(node.key, typed);
    this.lifetime = new LifetimeField(typed);
    this.trouble = el('div', { role: 'alert' });
    this.save = el('button', { type: 'submit', class: 'first' }, 'Save');
    this.revert = button('Revert', () => this.take(this.node), 'quiet');
    this.said = el('span', { class: 'dim', role: 'status' });
    const actions = el('footer', {}, this.save, this.revert, this.said, button('Delete …', deleted, 'danger last'));
    this.element = el('form', { class: 'editor' }, this.value.element, this.lifetime.element, this.trouble, actions);
    this.element.addEventListener('submit', (event) => {
      event.preventDefault();
      if (!this.save.disabled) this.store(({ modifiedIndex }) => ({ prevIndex: modifiedIndex }));
    });
    this.element.addEventListener('keydown', (event) => {
      if (event.key === 's' && (event.ctrlKey || event.metaKey)) {
        event.preventDefault();
        this.element.requestSubmit();
      }
    });
    this.take(node);
    this.ticking = setInterval(() => this.tick(), 1000);
  }

  end() {
    clearInterval(this.ticking);
  }

  /** Shows a node; what was typed is gone. */
  take(node, words = '') {
    this.node = node;
    this.value.set(node.value ?? '');
    this.lifetime.set(node.ttl);
    this.trouble.replaceChildren();
    this.read = performance.now();
    this.said.textContent = words;
    this.typed();
  }

  get isChanged() {
    return this.value.isChanged || this.lifetime.isChanged;
  }

  typed() {
    this.save.disabled = !this.isChanged;
    this.revert.hidden = !this.isChanged;
    if (this.isChanged) this.said.textContent = '';
  }

  tick() {
    this.lifetime.tick();
    const isDue = performance.now() - this.read > RENEWAL_MS;
    if (this.node.ttl === undefined || !isDue || document.hidden) return;
    this.read = performance.now();
    const same = (node) => node && node.value === this.node.value;
    read(this.node.key).then(
      ({ node }) => same(node) && this.lifetime.renew((this.node = node).ttl),
      () => {},
    );
  }

  /** Writes what stands in the fields; `condition` makes the fields of it from the node that was shown. */
  async store(condition) {
    this.save.disabled = true;
    this.said.textContent = 'saving …';
    try {
      const value = this.value.get();
      const ttl = this.lifetime.get();
      // Who changes the value only does not take back what somebody else renewed.
      const left = (now) => (this.lifetime.isChanged || now === this.node ? ttl : now.ttl);
      const node = await unchanged(this.node, (now) => write(now.key, { value, ttl: left(now), ...condition(now) }));
      this.take(node, 'saved');
    } catch (error) {
      this.said.textContent = '';
      this.save.disabled = false;
      if (error.node !== undefined || error.code === NOT_FOUND) this.conflict(error.node);
      else if (error.code === EXISTS) this.conflict((await read(this.node.key)).node);
      else this.trouble.replaceChildren(trouble('Not saved', error));
    }
  }

  /** Takes over a change that somebody made, or says that there is one if something was typed. */
  hear(event) {
    const { node } = event;
    if (node.modifiedIndex <= this.node.modifiedIndex) return;
    if (isGone(event)) this.conflict(null);
    else if (!this.isChanged) this.take(node, 'changed just now');
    else if (node.value !== this.node.value) this.conflict(node);
  }

  /** Says that the key is not what it was, and lets whoever looks decide. */
  conflict(theirs) {
    const again = () => {
      if (theirs) this.node = theirs;
      this.store(({ modifiedIndex }) => (theirs ? { prevIndex: modifiedIndex } : { prevExist: false }));
    };
    const value = theirs?.value ?? '';
    this.trouble.replaceChildren(
      el(
        'div',
        { class: 'conflict' },
        el(
          'p',
          {},
          theirs
            ? 'Somebody else changed this key. Nothing was written over.'
            : 'This key is gone: it was deleted, or its time ended.',
        ),
        theirs &&
          !theirs.dir &&
          el('pre', { tabindex: '0' }, el('bdi', {}, value.slice(0, THEIRS)), value.length > THEIRS && ' …'),
        theirs && button('Take theirs', () => this.take(theirs)),
        !theirs?.dir && button(theirs ? 'Write mine over it' : 'Write it anew', again, 'danger'),
      ),
    );
  }
}
