// Keeps open the fewest watch streams that cover all loaded directories.

import { Watcher } from './live.js';
import { isBelow } from './tree.js';

/** Whether a watch on `above` receives events for `key`. Hidden keys must be watched explicitly. */
const covers = (above, key) => isBelow(key, above) && !key.slice(above.length).includes('/_');

export class Streams {
  constructor(handlers) {
    this.handlers = handlers;
    this.open = new Map();
  }

  /** Sets the watched directories. `wanted` maps each to the index at which it was read. */
  set(wanted) {
    const others = (key) => [...wanted.keys()].filter((other) => other !== key);
    const needed = [...wanted].filter(([key]) => !others(key).some((other) => covers(other, key)));
    for (const [key, watcher] of this.open) {
      if (needed.some(([neededKey]) => neededKey === key)) continue;
      watcher.end();
      this.open.delete(key);
    }
    for (const [key, index] of needed) {
      if (!this.open.has(key)) this.open.set(key, new Watcher(key, index, this.handlers));
    }
    this.handlers.changed();
  }

  /** Reconnects all streams. */
  reconnect() {
    for (const watcher of this.open.values()) watcher.reconnect();
  }

  /** The worst state of any stream: `lost`, `refused`, `live`, or empty while connecting. */
  get state() {
    const states = [...this.open.values()].map(({ state }) => state);
    return ['lost', '', 'refused', 'live'].find((state) => states.includes(state)) ?? 'refused';
  }
}
