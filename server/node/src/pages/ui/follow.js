// Keeps as few streams open as it takes to hear of all that was read.

import { Follower } from './live.js';
import { isBelow } from './tree.js';

/** Whether whoever follows `above` hears of `key`: what is hidden is told only to those who ask for it by name. */
const covers = (above, key) => isBelow(key, above) && !key.slice(above.length).includes('/_');

export class Streams {
  constructor(handlers) {
    this.handlers = handlers;
    this.open = new Map();
  }

  /** Follows these directories, given with the index that each was read at, and no others. */
  set(wanted) {
    const others = (key) => [...wanted.keys()].filter((other) => other !== key);
    const needed = [...wanted].filter(([key]) => !others(key).some((other) => covers(other, key)));
    for (const [key, follower] of this.open) {
      if (needed.some(([still]) => still === key)) continue;
      follower.end();
      this.open.delete(key);
    }
    for (const [key, index] of needed) {
      if (!this.open.has(key)) this.open.set(key, new Follower(key, index, this.handlers));
    }
    this.handlers.changed();
  }

  /** Opens all anew. */
  again() {
    for (const follower of this.open.values()) follower.again();
  }

  /** The worst of what the streams say: `lost`, `refused`, `live`, or nothing yet. */
  get state() {
    const states = [...this.open.values()].map(({ state }) => state);
    return ['lost', '', 'refused', 'live'].find((state) => states.includes(state)) ?? 'refused';
  }
}
