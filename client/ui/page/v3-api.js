// The v3 keyspace through the JSON gateway. Revisions and lease ids have 64 bits, so they stay strings.

import { call, userName } from './api.js';
import { escapeKey } from './bytes.js';

/**
 * @typedef {import('./bytes.js').Bytes} Bytes
 * @typedef {{key: Bytes, value: Bytes, create_revision: string, mod_revision: string, version: string,
 *   lease?: string}} KeyValue
 * @typedef {[Bytes, Bytes]} Range From the first key up to, but excluding, the second.
 * @typedef {{kv: ?KeyValue, revision: string, cluster_id: string, succeeded?: boolean}} Outcome A key at a revision.
 */

/** Sorts after every key. */
const END = '\u0100';
export const PAGE_SIZE = 100;
/** Key names per request of a search. */
const SEARCH_BATCH_SIZE = 5_000;
/** Limits the suggested prefixes and the requests for them. Others can be typed. */
const MAX_PREFIXES = 40;

/** @type {(kv?: object) => ?KeyValue} */
const decode = (kv) => (kv ? { ...kv, key: atob(kv.key), value: atob(kv.value ?? '') } : null);

/** @param {Bytes} prefix @returns {Bytes} The first key after all that have the prefix. */
function prefixEnd(prefix) {
  const stem = prefix.replace(/\xff+$/, '');
  return stem ? stem.slice(0, -1) + String.fromCharCode(stem.charCodeAt(stem.length - 1) + 1) : END;
}

/** @type {(ranges: Range[], from: Bytes, to?: Bytes) => Range[]} */
const clip = (ranges, from, to = END) =>
  ranges
    .map(([start, end]) => [start > from ? start : from, end < to ? end : to])
    .filter(([start, end]) => start < end);

/** @returns {Promise<Range[]>} What the roles of the signed-in user may read, sorted and merged. */
async function permittedRanges() {
  const { roles = [] } = await call('auth/user/get', { name: userName() });
  const grants = await Promise.all(roles.map((role) => call('auth/role/get', { role })));
  const ranges = grants
    .flatMap(({ perm = [] }) => perm.filter(({ permType }) => permType !== 'WRITE'))
    .map(({ key = '', range_end: end = '' }) => [atob(key), atob(end) === '\0' ? END : atob(end) || `${atob(key)}\0`]);
  const merged = [];
  for (const [start, end] of ranges.sort(([one], [other]) => (one < other ? -1 : 1))) {
    const last = merged.at(-1);
    if (!last || start > last[1]) merged.push([start, end]);
    else if (end > last[1]) last[1] = end;
  }
  return merged;
}

/**
 * Lists keys without values. Reads are serializable, so that they work without a majority.
 * @param {Range[]} ranges @param {number} limit @returns {Promise<{kvs: KeyValue[], total: number}>}
 */
async function list(ranges, limit) {
  const result = { kvs: [], total: 0 };
  for (const [start, end] of ranges) {
    const left = limit - result.kvs.length;
    const range = { key: btoa(start || '\0'), range_end: btoa(end === END ? '\0' : end), serializable: true };
    const { kvs = [], count = 0 } = await call('kv/range', {
      ...range,
      limit: left,
      keys_only: true,
      count_only: !left,
    });
    result.kvs.push(...kvs.map(decode));
    result.total += Number(count);
  }
  return result;
}

/** @param {Bytes} prefix @returns {Promise<{ranges: Range[], isPartial: boolean}>} The part that the user may read. */
export async function readableRanges(prefix) {
  const whole = [prefix, prefixEnd(prefix)];
  try {
    await list([whole], 0);
    return { ranges: [whole], isPartial: false };
  } catch (error) {
    const ranges = error.isUnauthorized && userName() ? clip(await permittedRanges(), ...whole) : [];
    if (!ranges.length) throw error;
    return { ranges, isPartial: true };
  }
}

/**
 * Reads a page of the keys that contain `text`. `remaining` counts the keys from `from` on, unless searching.
 * @param {Range[]} ranges @param {Bytes} from @param {string} text @param {() => boolean} isWanted
 * @returns {Promise<{kvs: KeyValue[], next?: Bytes, remaining?: number}>}
 */
export async function readPage(ranges, from, text, isWanted) {
  const found = [];
  for (let start = from; ;) {
    const { kvs, total } = await list(clip(ranges, start), text ? SEARCH_BATCH_SIZE : PAGE_SIZE + 1);
    found.push(...kvs.filter(({ key }) => escapeKey(key).toLowerCase().includes(text.toLowerCase())));
    if (found.length > PAGE_SIZE || total <= kvs.length || !isWanted()) {
      return { kvs: found.slice(0, PAGE_SIZE), next: found[PAGE_SIZE]?.key, remaining: text ? undefined : total };
    }
    start = `${kvs.at(-1).key}\0`;
  }
}

/**
 * Finds the prefixes that extend `prefix` to the next slash, skipping the keys under each.
 * @param {Range[]} ranges @param {Bytes} prefix @param {() => boolean} isWanted @returns {Promise<Bytes[]>}
 */
export async function longerPrefixes(ranges, prefix, isWanted) {
  const found = new Set();
  const extend = ({ key }) => key.slice(0, key.indexOf('/', prefix.length || 1) + 1);
  for (let start = prefix, left = MAX_PREFIXES; left && found.size < MAX_PREFIXES && isWanted(); left -= 1) {
    const { kvs, total } = await list(clip(ranges, start), PAGE_SIZE);
    for (const longer of kvs.map(extend)) if (longer) found.add(longer);
    if (total <= kvs.length || !found.size) break;
    const last = kvs.at(-1);
    start = extend(last) ? prefixEnd(extend(last)) : `${last.key}\0`;
  }
  return [...found].slice(0, MAX_PREFIXES);
}

/** @param {Bytes} key @param {object} [options] Fields of a range request. @returns {Promise<Outcome>} */
export async function get(key, options) {
  const { kvs, header } = await call('kv/range', { key: btoa(key), serializable: true, ...options });
  return { kv: decode(kvs?.[0]), ...header };
}

/**
 * Puts or deletes a key only if its `mod_revision` is `revision`, which is `'0'` for a key that does not exist.
 * @param {Bytes} name @param {string} revision @param {?{value: Bytes, lease?: string}} put Null deletes.
 * @returns {Promise<Outcome>} The key afterwards. An existing key keeps its lease.
 */
export async function changeIfUnchanged(name, revision, put) {
  const key = btoa(name);
  const read = { request_range: { key } };
  const change = put
    ? { request_put: { ...put, key, value: btoa(put.value), ignore_lease: revision !== '0' } }
    : { request_delete_range: { key } };
  const compare = [{ key, target: 'MOD', result: 'EQUAL', mod_revision: revision }];
  const { succeeded, responses, header } = await call('kv/txn', { compare, success: [change, read], failure: [read] });
  return { succeeded, kv: decode(responses.at(-1).response_range.kvs?.[0]), ...header };
}
