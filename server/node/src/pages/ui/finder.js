// Looks for a text in the keys and values below a directory, one directory after the other.

import { read } from './api.js';
import { el, foreign, preview, sync } from './dom.js';
import { several } from './format.js';
import { linkTo } from './route.js';

/** Directories that are read at the same time: a browser has few connections, and others need some. */
const AT_ONCE = 3;
/** What a search does at most: it reads directories until one of these is reached, and says so. */
const MOST_FOUND = 200;
const MOST_DIRECTORIES = 2_000;
/** Time without a further letter after which it begins. */
const PAUSE_MS = 200;
/** What is shown on both sides of a text that was found in a value. */
const AROUND = 40;

const escaped = (text) => text.replace(/[\\^$.*+?()[\]{}|]/g, '\\$&');

export class Finder {
  constructor() {
    this.said = el('p', { class: 'notice', role: 'status' });
    this.list = el('div', { class: 'found' });
    this.element = el('section', { hidden: true, 'aria-label': 'Found keys' }, this.said, this.list);
    this.text = '';
  }

  /** Shows what has `text` in it; nothing without a text. */
  find(root, text) {
    if (text === this.text && root === this.root) return;
    Object.assign(this, { root, text });
    this.element.hidden = !text;
    clearTimeout(this.timer);
    this.search = null;
    if (text) this.timer = setTimeout(() => this.run(root, new RegExp(escaped(text), 'i')), PAUSE_MS);
  }

  async run(root, pattern) {
    const search = { found: [], read: 0, failed: 0 };
    this.search = search;
    const waiting = [root];
    while (waiting.length && search.found.length < MOST_FOUND && search.read < MOST_DIRECTORIES) {
      const asked = waiting.splice(0, AT_ONCE).map((key) => read(key, { directory: true }));
      const answers = await Promise.allSettled(asked);
      // Somebody looks for something else by now.
      if (this.search !== search) return;
      search.read += answers.length;
      search.failed += answers.filter(({ status }) => status === 'rejected').length;
      for (const child of answers.flatMap(({ value }) => value?.node?.nodes ?? [])) {
        if (child.dir) waiting.push(child.key);
        const at = (child.value ?? '').search(pattern);
        if (at >= 0 || pattern.test(child.key.slice(root.length))) search.found.push({ ...child, at: Math.max(0, at) });
      }
      this.show(search, true);
    }
    this.show(search, false, waiting.length > 0);
  }

  show({ found, read: seen, failed }, goesOn, isCut) {
    const end = goesOn ? ' …' : isCut ? '; there may be more: look in a directory of its own' : '';
    const lost = failed ? `, ${failed} could not be read` : '';
    this.said.textContent = `${several(found.length, 'key')} found in ${seen} directories${lost}${end}`;
    sync(this.list, found.slice(0, MOST_FOUND), {
      key: ({ key }) => key,
      mark: () => '',
      make: ({ key, value = '', at }) => {
        const part = value.slice(Math.max(0, at - AROUND), at + 2 * AROUND);
        return el('a', { class: 'row', href: linkTo(key) }, foreign(key, 'name'), preview(part));
      },
    });
  }
}
