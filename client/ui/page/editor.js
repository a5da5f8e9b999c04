// The key editor. A save succeeds only if the key has not changed since it was displayed.

import { EXISTS, NOT_FOUND, read, write } from './api.js';
import { el } from './dom.js';
import { TtlField } from './lifetime.js';
import { isRemoval } from './tree.js';
import { errorNotice } from './trouble.js';
import { ifUnchanged } from './unchanged.js';
import { ValueField } from './value.js';

/** Poll interval for keys with a TTL, because a TTL refresh produces no event. */
const TTL_POLL_INTERVAL_MS = 5_000;
/** How many characters of a conflicting value are shown. */
const CONFLICT_PREVIEW_LENGTH = 2_000;

const button = (text, onclick, kind) => el('button', { type: 'button', class: kind, onclick }, text);

export class Editor {
  /** `onDelete` is called when the user clicks Delete. */
  constructor(node, onDelete) {
    const onInput = () => this.onInput();
    this.value = new ValueField(node.key, onInput);
    this.ttlField = new TtlField(onInput);
    this.errorBox = el('div', { role: 'alert' });
    this.save = el('button', { type: 'submit', class: 'first' }, 'Save');
    this.revert = button('Revert', () => this.setNode(this.node), 'quiet');
    this.status = el('span', { class: 'dim', role: 'status' });
    const actions = el('footer', {}, this.save, this.revert, this.status, button('Delete …', onDelete, 'danger last'));
    this.element = el('form', { class: 'editor' }, this.value.element, this.ttlField.element, this.errorBox, actions);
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
    this.setNode(node);
    this.timer = setInterval(() => this.tick(), 1000);
  }

  end() {
    clearInterval(this.timer);
  }

  /** Displays a node and discards unsaved edits. */
  setNode(node, text = '') {
    this.node = node;
    this.value.set(node.value ?? '');
    this.ttlField.set(node.ttl);
    this.errorBox.replaceChildren();
    this.read = performance.now();
    this.status.textContent = text;
    this.onInput();
  }

  get isChanged() {
    return this.value.isChanged || this.ttlField.isChanged;
  }

  onInput() {
    this.save.disabled = !this.isChanged;
    this.revert.hidden = !this.isChanged;
    if (this.isChanged) this.status.textContent = '';
  }

  tick() {
    this.ttlField.tick();
    const isDue = performance.now() - this.read > TTL_POLL_INTERVAL_MS;
    if (this.node.ttl === undefined || !isDue || document.hidden) return;
    this.read = performance.now();
    const same = (node) => node && node.value === this.node.value;
    read(this.node.key).then(
      ({ node }) => same(node) && this.ttlField.renew((this.node = node).ttl),
      () => {},
    );
  }

  /** Saves the form. `condition` builds the write's precondition from the displayed node. */
  async store(condition) {
    this.save.disabled = true;
    this.status.textContent = 'saving …';
    try {
      const value = this.value.get();
      const ttl = this.ttlField.get();
      // Editing only the value must not undo another client's TTL refresh.
      const ttlFor = (current) => (this.ttlField.isChanged || current === this.node ? ttl : current.ttl);
      const node = await ifUnchanged(this.node, (current) => {
        const precondition = condition(current);
        // No response shows whether the TTL is that of a lease, so the store decides.
        const keepLease = precondition.prevIndex && !this.ttlField.isChanged ? true : undefined;
        return write(current.key, { value, ttl: ttlFor(current), keepLease, ...precondition });
      });
      this.setNode(node, 'saved');
    } catch (error) {
      this.status.textContent = '';
      this.save.disabled = false;
      if (error.node !== undefined || error.code === NOT_FOUND) this.conflict(error.node);
      else if (error.code === EXISTS) this.conflict((await read(this.node.key)).node);
      else this.errorBox.replaceChildren(errorNotice('Not saved', error));
    }
  }

  /** Applies a watch event, or reports a conflict if there are unsaved edits. */
  applyEvent(event) {
    const { node } = event;
    if (node.modifiedIndex <= this.node.modifiedIndex) return;
    if (isRemoval(event)) this.conflict(null);
    else if (!this.isChanged) this.setNode(node, 'changed just now');
    else if (node.value !== this.node.value) this.conflict(node);
  }

  /** Reports a conflict and lets the user resolve it. */
  conflict(theirs) {
    const overwrite = () => {
      if (theirs) this.node = theirs;
      this.store(({ modifiedIndex }) => (theirs ? { prevIndex: modifiedIndex } : { prevExist: false }));
    };
    const value = theirs?.value ?? '';
    this.errorBox.replaceChildren(
      el(
        'div',
        { class: 'conflict' },
        el(
          'p',
          {},
          theirs
            ? 'This key has changed since you opened it. Its value is now:'
            : 'This key is gone: it was deleted or has expired.',
        ),
        theirs &&
          !theirs.dir &&
          el(
            'pre',
            { tabindex: '0' },
            el('bdi', {}, value.slice(0, CONFLICT_PREVIEW_LENGTH)),
            value.length > CONFLICT_PREVIEW_LENGTH && ' …',
          ),
        theirs && button('Take theirs', () => this.setNode(theirs)),
        !theirs?.dir && button(theirs ? 'Overwrite' : 'Recreate', overwrite, 'danger'),
      ),
    );
  }
}
