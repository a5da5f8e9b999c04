// A cache of the directories that the user has expanded, kept up to date by watch events.

import { nameOf, parent, parts, read } from './api.js';

/** Rows shown per directory initially, and added by each "Show more". */
export const PAGE_SIZE = 200;
/** Events buffered for listings still in flight. Matches the size of the store's event history. */
const EVENT_BUFFER_SIZE = 1000;
const REMOVAL_ACTIONS = new Set(['delete', 'expire', 'compareAndDelete']);

/** Whether an event removes its key. */
export const isRemoval = (event) => REMOVAL_ACTIONS.has(event.action);

/** The lowest index of the successful reads. Each view reports its own failed reads. */
export async function minIndex(reading) {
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

/** The loaded directories under `root`. `changed` is called after each change. */
export class Tree {
  constructor(changed) {
    this.root = '';
    this.changed = changed;
    this.directories = new Map();
    this.recent = [];
  }

  /** Expands a directory, loading it if necessary. */
  async open(key) {
    const known = this.directories.get(key);
    if (known) {
      known.open = true;
      this.changed();
      return known.reading;
    }
    const directory = { open: true, shown: PAGE_SIZE, index: 0, nodes: new Map(), sorted: null, error: null };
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
    this.directories.get(key).shown += PAGE_SIZE;
    this.changed();
  }

  /** Changes the root directory. Returns the index at which it was read. */
  async enter(root) {
    // Directories outside the new root are no longer watched.
    if (root !== this.root) this.clear();
    this.root = root;
    await this.open(root);
    return this.directories.get(root).index;
  }

  /** Reads a directory and returns the store index. */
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
      // Replay newer events that arrived while the request was in flight.
      for (const event of this.recent) this.applyToDirectory(event, key, directory);
      return index;
    } catch (error) {
      directory.error = error;
      throw error;
    }
  }

  /** Reloads expanded directories and drops the others. Returns the index to resume watching from. */
  async reload() {
    this.recent = [];
    for (const [key, { open }] of this.directories) if (!open) this.directories.delete(key);
    const reading = [...this.directories].map(([key, directory]) => this.load(key, directory));
    return minIndex(reading);
  }

  /** Clears all state, for example when the user changes. */
  clear() {
    this.recent = [];
    this.directories.clear();
  }

  /** Applies a watch event. */
  applyEvent(event) {
    this.recent.push(event);
    if (this.recent.length > 2 * EVENT_BUFFER_SIZE) this.recent = this.recent.slice(-EVENT_BUFFER_SIZE);
    const { key } = event.node;
    if (isRemoval(event)) {
      for (const known of [...this.directories.keys()]) {
        if (isBelow(known, key) && known !== this.root) this.directories.delete(known);
      }
    }
    for (let above = parent(key), last = false; !last; above = parent(above)) {
      last = above === '';
      const directory = this.directories.get(above);
      if (directory) this.applyToDirectory(event, above, directory);
    }
    this.changed();
  }

  /** Applies an event to one directory: adds, removes or updates a child, or adds an implicit subdirectory. */
  applyToDirectory(event, above, directory) {
    const { node } = event;
    if (node.modifiedIndex <= directory.index || node.key === above || !isBelow(node.key, above)) return;
    const child = `${above}/${parts(node.key.slice(above.length))[0]}`;
    if (child === node.key && isRemoval(event)) directory.nodes.delete(child);
    else if (child === node.key) directory.nodes.set(child, node);
    else if (!directory.nodes.has(child) && !isRemoval(event)) directory.nodes.set(child, { key: child, dir: true });
    else return;
    directory.sorted = null;
  }

  /** The node of a key, if its directory was read. */
  node(key) {
    return this.directories.get(parent(key))?.nodes.get(key);
  }

  /** The visible rows in display order: keys, and placeholders such as "empty". */
  rows() {
    const rows = [];
    const add = (key, level) => {
      const directory = this.directories.get(key);
      if (!directory) return;
      const { nodes, shown, error, reading } = directory;
      if (error && key !== this.root) rows.push({ key: `${key}//error`, level, error, above: key });
      else if (!nodes.size && reading) rows.push({ key: `${key}//reading`, level, placeholder: 'reading …' });
      else if (!nodes.size && key !== this.root) rows.push({ key: `${key}//empty`, level, placeholder: 'empty' });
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
