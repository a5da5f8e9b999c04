// Breadth-first text search in the keys and values under a directory.

import { read } from './api.js';
import { el, untrusted, preview, sync } from './dom.js';
import { pluralize } from './format.js';
import { linkTo } from './route.js';

/** Kept low because the browser's few connections are shared with other requests. */
const CONCURRENT_READS = 3;
/** A search stops at either limit and reports that its results may be incomplete. */
const MAX_RESULTS = 200;
const MAX_DIRECTORIES = 2_000;
/** Delay between the last keystroke and the search. */
const DEBOUNCE_MS = 200;
/** Characters of context shown around a match in a value. */
const CONTEXT_LENGTH = 40;

const escaped = (text) => text.replace(/[\\^$.*+?()[\]{}|]/g, '\\$&');

export class Finder {
  constructor() {
    this.summary = el('p', { class: 'notice', role: 'status' });
    this.list = el('div', { class: 'found' });
    this.element = el('section', { hidden: true, 'aria-label': 'Search results' }, this.summary, this.list);
    this.text = '';
  }

  /** Shows the keys that match `text`. An empty string hides the results. */
  find(root, text) {
    if (text === this.text && root === this.root) return;
    Object.assign(this, { root, text });
    this.element.hidden = !text;
    clearTimeout(this.timer);
    this.search = null;
    if (text) this.timer = setTimeout(() => this.run(root, new RegExp(escaped(text), 'i')), DEBOUNCE_MS);
  }

  async run(root, pattern) {
    const search = { found: [], read: 0, failed: 0 };
    this.search = search;
    const waiting = [root];
    while (waiting.length && search.found.length < MAX_RESULTS && search.read < MAX_DIRECTORIES) {
      const requests = waiting.splice(0, CONCURRENT_READS).map((key) => read(key, { directory: true }));
      const responses = await Promise.allSettled(requests);
      // A newer search has replaced this one.
      if (this.search !== search) return;
      search.read += responses.length;
      search.failed += responses.filter(({ status }) => status === 'rejected').length;
      for (const child of responses.flatMap(({ value }) => value?.node?.nodes ?? [])) {
        if (child.dir) waiting.push(child.key);
        const at = (child.value ?? '').search(pattern);
        if (at >= 0 || pattern.test(child.key.slice(root.length))) search.found.push({ ...child, at: Math.max(0, at) });
      }
      this.show(search, true);
    }
    this.show(search, false, waiting.length > 0);
  }

  show({ found, read: seen, failed }, isRunning, isTruncated) {
    const end = isRunning ? ' …' : isTruncated ? '; there may be more: search within a subdirectory' : '';
    const failures = failed ? `, ${failed} could not be read` : '';
    this.summary.textContent = `${pluralize(found.length, 'key')} found in ${seen} directories${failures}${end}`;
    sync(this.list, found.slice(0, MAX_RESULTS), {
      key: ({ key }) => key,
      fingerprint: () => '',
      make: ({ key, value = '', at }) => {
        const part = value.slice(Math.max(0, at - CONTEXT_LENGTH), at + 2 * CONTEXT_LENGTH);
        return el('a', { class: 'row', href: linkTo(key) }, untrusted(key, 'name'), preview(part));
      },
    });
  }
}
