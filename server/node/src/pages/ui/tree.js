// The keys as far as they were looked at: directories that were opened, kept up to date by events.

import { nameOf, parent, parts, read } from './api.js';

/** Rows of a directory that are shown at first, and that each "show more" adds. */
export const STEP = 200;
/** Events that are kept for lists that are on their way; the store's history is as long. */
const RECENT = 1000;
const GONE = new Set(['delete', 'expire', 'compareAndDelete']);

/** Whether an event tells that a key is gone. */
export const isGone = (event) => GONE.has(event.action);

/** The least index of the lists that could be read; what is refused to this user says so in its own place. */
export async function least(reading) {
  const ended = await Promise.allSettled(reading);
  const indexes = ended.filter(({ status }) => status === 'fulfilled').map(({ value }) => value);
  if (!indexes.length) throw ended[0].reason;
  return Math.min(...indexes);
}

/** Whether `key` is `directory` or below it. */
export const isBelow = (key, directory) => key === directory || key.startsWith(`${directory}/`);

const byName = new Intl.Collator('en', { numeric: true });
const inOrder = (one, other) =>
  Number(Boolean(other.dir)) - Number(Boolean(one.dir)) ||
  byName.compare(one.key, other.key) ||
  (one.key < other.key ? -1 : 1);

/** What was read of the directories below `root`. `changed` is called after each change. */
export class Tree {
  constructor(changed) {
    this.root = '';
    this.changed = changed;
    this.directories = new Map();
    this.recent = [];
  }

  /** Opens a directory, and reads it if that was not done. */
  async open(key) {
    const known = this.directories.get(key);
    if (known) {
      known.open = true;
      this.changed();
      return known.reading;
    }
    const directory = { open: true, shown: STEP, index: 0, nodes: new Map(), sorted: null, error: null };
    this.directories.set(key, directory);
    this.changed();
    return this.load(key, directory);
  }

  close(key) {
    const directory = this.directories.get(key);
    if (directory) directory.open = false;
    this.changed();
  }

  isOpen(key) {
    return Boolean(this.directories.get(key)?.open);
  }

  more(key) {
    this.directories.get(key).shown += STEP;
    this.changed();
  }

  /** Shows what is below another directory. Gives the index that it was read at. */
  async enter(root) {
    // What is not below is not followed any more.
    if (root !== this.root) this.clear();
    this.root = root;
    await this.open(root);
    return this.directories.get(root).index;
  }

  /** Reads a directory. The index of the answer is given back. */
  load(key, directory) {
    directory.reading = this.fill(key, directory).finally(() => {
      directory.reading = null;
      this.changed();
    });
    return directory.reading;
  }

  async fill(key, directory) {
    try {
      const { node, index } = await read(key, { directory: true });
      Object.assign(directory, { error: null, index, sorted: null, nodes: new Map() });
      for (const child of node?.nodes ?? []) directory.nodes.set(child.key, child);
      if (!node && key !== this.root) this.directories.delete(key);
      // What was heard while the list was on its way, and is newer than it.
      for (const event of this.recent) this.note(event, key, directory);
      return index;
    } catch (error) {
      directory.error = error;
      throw error;
    }
  }

  /** Reads all that is open anew, and forgets the rest. Gives an index from which on all events are needed. */
  async reload() {
    this.recent = [];
    for (const [key, { open }] of this.directories) if (!open) this.directories.delete(key);
    const reading = [...this.directories].map(([key, directory]) => this.load(key, directory));
    return least(reading);
  }

  /** Forgets everything, as when somebody else looks. */
  clear() {
    this.recent = [];
    this.directories.clear();
  }

  /** Takes over a change. */
  hear(event) {
    this.recent.push(event);
    if (this.recent.length > 2 * RECENT) this.recent = this.recent.slice(-RECENT);
    const { key } = event.node;
    if (isGone(event)) {
      for (const known of [...this.directories.keys()]) {
        if (isBelow(known, key) && known !== this.root) this.directories.delete(known);
      }
    }
    for (let above = parent(key), last = false; !last; above = parent(above)) {
      last = above === '';
      const directory = this.directories.get(above);
      if (directory) this.note(event, above, directory);
    }
    this.changed();
  }

  /** What an event means for one directory: a key came, went or changed, or a directory came to be for a key below. */
  note(event, above, directory) {
    const { node } = event;
    if (node.modifiedIndex <= directory.index || node.key === above || !isBelow(node.key, above)) return;
    const child = `${above}/${parts(node.key.slice(above.length))[0]}`;
    if (child === node.key && isGone(event)) directory.nodes.delete(child);
    else if (child === node.key) directory.nodes.set(child, node);
    else if (!directory.nodes.has(child) && !isGone(event)) directory.nodes.set(child, { key: child, dir: true });
    else return;
    directory.sorted = null;
  }

  /** The node of a key, if its directory was read. */
  node(key) {
    return this.directories.get(parent(key))?.nodes.get(key);
  }

  /** What is to be seen, from top to bottom: keys, and words in the place of those that are not there. */
  rows() {
    const rows = [];
    const add = (key, level) => {
      const directory = this.directories.get(key);
      if (!directory) return;
      const { nodes, shown, error, reading } = directory;
      if (error && key !== this.root) rows.push({ key: `${key}//error`, level, error, above: key });
      else if (!nodes.size && reading) rows.push({ key: `${key}//reading`, level, words: 'reading …' });
      else if (!nodes.size && key !== this.root) rows.push({ key: `${key}//empty`, level, words: 'empty' });
      directory.sorted ??= [...nodes.values()].sort(inOrder);
      for (const node of directory.sorted.slice(0, shown)) {
        const open = Boolean(node.dir) && this.isOpen(node.key);
        rows.push({ key: node.key, level, node, open, name: nameOf(node.key) });
        if (open) add(node.key, level + 1);
      }
      if (nodes.size > shown) rows.push({ key: `${key}//more`, level, more: nodes.size - shown, above: key });
    };
    add(this.root, 1);
    return rows;
  }
}
