// Changes of a key on condition that it still is as it was shown.

import { COMPARE_FAILED, read } from './api.js';

/** Whoever renews a key faster than this is asked to wait. */
const TRIES = 4;

/**
 * Calls `act` with the node whose index the key has to have. A renewed time to live changes that index and nothing that
 * was shown, so it is tried anew then, with the node as it is. The error of a key that has changed has it as `node`, or
 * null if it is gone.
 */
export async function unchanged(shown, act) {
  for (let left = TRIES, now = shown; ; left -= 1) {
    try {
      return await act(now);
    } catch (error) {
      if (error.code !== COMPARE_FAILED) throw error;
      const { node } = await read(shown.key);
      if (left <= 1 || !node || node.dir || node.value !== shown.value) throw Object.assign(error, { node });
      now = node;
    }
  }
}
