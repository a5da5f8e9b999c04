// The service catalog, built from the registrations that engines write.

import { canonical, parts, read } from './api.js';
import { shortName, taskOf, titleOf } from './names.js';
import { isBelow, isRemoval } from './tree.js';

/** The registration prefix. Open `/ui?prefix=/apps` for engines with a different `--prefix`. */
const prefixParam = new URLSearchParams(window.location.search).get('prefix') ?? '/services';
export const PREFIX = canonical(prefixParam);
/** Hidden directory with a JSON document per instance, including instances that are not discoverable. */
export const DOCUMENTS = `${PREFIX}/_instances`;

/** The CSS class for each instance state, healthiest first. */
export const STATES = {
  healthy: 'good',
  registered: 'good',
  starting: 'new',
  draining: 'mild',
  paused: 'mild',
  ignored: 'mild',
  unhealthy: 'bad',
  refused: 'bad',
};

const byName = new Intl.Collator('en', { numeric: true });

/** Display limits for a document: characters per string and entries per list. */
const MAX_TEXT_LENGTH = 500;
const MAX_LIST_LENGTH = 50;

/** Converts an untrusted field to a truncated string; empty if it is missing. */
const text = (value) =>
  typeof value === 'string' || typeof value === 'number' ? String(value).slice(0, MAX_TEXT_LENGTH) : '';
const list = (value) => (Array.isArray(value) ? value.slice(0, MAX_LIST_LENGTH) : []);

/** Validates an engine API URL. Anything else becomes empty, so that the page never links to it. */
const engineUrl = (raw) => (/^https:\/\/[\w.:[\]-]+$/.test(raw) ? raw : '');

/** Parses an instance document. Returns null if it is invalid. */
function instance(key, value) {
  const [service, id, more] = parts(key.slice(DOCUMENTS.length));
  if (!id || more) return null;
  let raw;
  try {
    raw = JSON.parse(value);
  } catch {
    return null;
  }
  if (typeof raw !== 'object' || raw === null) return null;
  const ports = list(raw.ports).map((port) => ({
    port: text(port?.port),
    protocol: text(port?.protocol),
    address: text(port?.address),
  }));
  return {
    key,
    service,
    id,
    ports,
    name: text(raw.name) || id,
    project: text(raw.project),
    host: text(raw.host),
    engine: engineUrl(text(raw.engine)),
    image: text(raw.image),
    tags: list(raw.tags).map(text).filter(Boolean),
    attributes: list(Object.entries(raw.attributes ?? {})).map((pair) => pair.map(text)),
    state: Object.hasOwn(STATES, raw.state) ? raw.state : 'unhealthy',
    reason: text(raw.reason) || (Object.hasOwn(STATES, raw.state) ? '' : `state: ${text(raw.state) || 'none'}`),
    since: text(raw.since),
  };
}

/** The host of `HOST:PORT`. */
const hostOf = (endpoint) => endpoint.replace(/:\d+$/, '').replace(/^\[(.*)\]$/, '$1');

/** Builds an instance from a plain key. Returns null unless the path is `PREFIX/SERVICE/ENTRY`. */
function plain(key, value) {
  const [service, endpoint, more] = parts(key.slice(PREFIX.length));
  if (!endpoint || more) return null;
  const [, port = '', protocol = '', id = ''] = /^(\d+)-([a-z]+)(?:\.(.+))?$/.exec(endpoint) ?? [];
  const ports = [{ port, protocol, address: value }];
  const name = port ? `${port}/${protocol}` : endpoint;
  const defaults = { engine: '', image: '', tags: [], attributes: [], reason: '', since: '' };
  return { key, service, id, ports, name, host: hostOf(value), state: 'registered', plain: true, ...defaults };
}

/** Adds what the page shows of an entry: its group's title, its own label, and the names that find it. */
const named = (entry) => ({
  ...entry,
  title: titleOf(entry),
  label: shortName(entry, entry.host),
  names: [entry.service],
});

/** Joins the documents of a task, which has one for each of its names. */
function merged(documents) {
  // A task that registers itself has the engine ignore it.
  const active = documents.filter(({ state }) => state !== 'ignored');
  const entries = active.length ? active : documents;
  const main = entries.find(({ service, title }) => service === title) ?? entries[0];
  const ports = new Map(entries.flatMap((entry) => entry.ports).map((port) => [JSON.stringify(port), port]));
  return { ...main, ports: [...ports.values()], names: [...new Set(entries.map(({ service }) => service))].sort() };
}

const ranks = new Map(Object.keys(STATES).map((state, rank) => [state, rank]));

/** Sorts instances, least healthy first. */
export const inOrder = (instances) =>
  instances.toSorted(
    (entry, other) => ranks.get(other.state) - ranks.get(entry.state) || byName.compare(entry.label, other.label),
  );

/** The keys under the registration prefix, and the instance that each describes. */
export class Catalog {
  constructor(changed) {
    this.changed = changed;
    this.plain = new Map();
    this.documents = new Map();
    this.reading = 0;
    this.clear();
  }

  /** Clears all state, for example when the user changes. */
  clear() {
    this.plain.clear();
    this.documents.clear();
    Object.assign(this, { ready: false, isRead: false, error: null, cached: null });
  }

  /** Reads the plain keys and returns the store index. */
  async loadPlain() {
    return this.fill(PREFIX, this.plain);
  }

  /** Reads the documents. */
  async loadDocuments() {
    return this.fill(DOCUMENTS, this.documents);
  }

  async fill(key, values) {
    this.reading += 1;
    try {
      const { node, index } = await read(key, { recursive: true });
      values.clear();
      const add = (child) => (child.dir ? (child.nodes ?? []).forEach(add) : this.updateEntry(values, child));
      if (node) add(node);
      this.cached = null;
      if (values === this.plain) Object.assign(this, { isRead: true, error: null });
      return index;
    } catch (error) {
      // Documents are optional: other tools do not write them, and the user may lack permission.
      if (values === this.plain) this.error = error;
      throw error;
    } finally {
      this.reading -= 1;
      // Wait for both reads, because partial data would be misleading.
      this.ready ||= this.isRead && !this.reading;
      this.changed();
    }
  }

  updateEntry(values, { key, value }) {
    const entry = (values === this.documents ? instance : plain)(key, value);
    if (entry) values.set(key, named(entry));
    else values.delete(key);
  }

  /** Applies a watch event. */
  applyEvent(event) {
    const { key, dir } = event.node;
    if (!isBelow(key, PREFIX) && !isBelow(PREFIX, key)) return;
    const values = isBelow(key, DOCUMENTS) ? this.documents : this.plain;
    if (isRemoval(event)) {
      for (const map of [this.plain, this.documents]) {
        if (!dir) map.delete(key);
        else for (const known of [...map.keys()]) if (isBelow(known, key)) map.delete(known);
      }
    } else if (!dir) {
      this.updateEntry(values, event.node);
    }
    this.cached = null;
    this.changed();
  }

  /** All instances. A plain key counts as one only if no document covers it. */
  instances() {
    if (this.cached) return this.cached;
    const documented = [...this.documents.values()];
    const known = new Set();
    for (const { service, name, ports } of documented) {
      // A container is also registered under its own name.
      for (const { address } of ports) known.add(`${service}/${address}`).add(`${name}/${address}`);
    }
    const rest = [...this.plain.values()].filter(({ service, ports }) => !known.has(`${service}/${ports[0].address}`));
    const byContainer = Map.groupBy(documented, (entry) => (taskOf(entry) ? entry.name : entry.key));
    this.cached = [...[...byContainer.values()].map(merged), ...rest];
    return this.cached;
  }

  /** Groups the instances that pass `only` by `name(instance)`, sorted by title. */
  groups(name, only) {
    const groups = new Map();
    for (const entry of this.instances().filter(only)) {
      const title = name(entry);
      const group = groups.get(title);
      if (group) group.push(entry);
      else groups.set(title, [entry]);
    }
    const sorted = [...groups].sort(([entry], [other]) => byName.compare(entry, other));
    return sorted.map(([title, instances]) => ({ title, instances }));
  }
}
