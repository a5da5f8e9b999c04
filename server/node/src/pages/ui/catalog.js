// Services and their instances, out of the keys in which engines register them.

import { canonical, parts, read } from './api.js';
import { isBelow, isGone } from './tree.js';

/** The directory of services: `/ui?prefix=/apps` for engines that have another `--prefix`. */
const asked = new URLSearchParams(window.location.search).get('prefix') ?? '/services';
export const PREFIX = canonical(asked);
/** What engines tell of each instance, also of those that are not found; hidden from who lists the services. */
export const DOCUMENTS = `${PREFIX}/_instances`;

/** The states of an instance, and how each is shown. The best come first. */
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

/** What is shown of somebody's document at most: signs of each text, and entries of each list. */
const LONGEST = 500;
const MOST = 50;

/** A text of somebody's document; empty if there is none. */
const text = (value) => (typeof value === 'string' || typeof value === 'number' ? String(value).slice(0, LONGEST) : '');
const list = (value) => (Array.isArray(value) ? value.slice(0, MOST) : []);

/** The place of an engine's API; empty for anything else, which no link may lead to. */
const engineUrl = (said) => (/^https:\/\/[\w.:[\]-]+$/.test(said) ? said : '');

/** An instance as its document has it; nothing if that cannot be read. */
function instance(key, value) {
  const [service, id, more] = parts(key.slice(DOCUMENTS.length));
  if (!id || more) return null;
  let said;
  try {
    said = JSON.parse(value);
  } catch {
    return null;
  }
  if (typeof said !== 'object' || said === null) return null;
  const ports = list(said.ports).map((port) => ({
    port: text(port?.port),
    protocol: text(port?.protocol),
    address: text(port?.address),
  }));
  return {
    key,
    service,
    id,
    ports,
    name: text(said.name) || id,
    host: text(said.host),
    engine: engineUrl(text(said.engine)),
    image: text(said.image),
    tags: list(said.tags).map(text).filter(Boolean),
    attributes: list(Object.entries(said.attributes ?? {})).map((pair) => pair.map(text)),
    state: Object.hasOwn(STATES, said.state) ? said.state : 'unhealthy',
    reason: text(said.reason) || (Object.hasOwn(STATES, said.state) ? '' : `state: ${text(said.state) || 'none'}`),
    since: text(said.since),
  };
}

/** The host of `HOST:PORT`. */
const hostOf = (place) => place.replace(/:\d+$/, '').replace(/^\[(.*)\]$/, '$1');

/** An instance as a plain key has it; nothing if the key stands elsewhere than those of instances. */
function plain(key, value) {
  const [service, place, more] = parts(key.slice(PREFIX.length));
  if (!place || more) return null;
  const [, port = '', protocol = '', id = ''] = /^(\d+)-([a-z]+)(?:\.(.+))?$/.exec(place) ?? [];
  const ports = [{ port, protocol, address: value }];
  const name = port ? `${port}/${protocol}` : place;
  const nothing = { engine: '', image: '', tags: [], attributes: [], reason: '', since: '' };
  return { key, service, id, ports, name, host: hostOf(value), state: 'registered', plain: true, ...nothing };
}

const ranks = new Map(Object.keys(STATES).map((state, rank) => [state, rank]));

/** Instances in order; those in trouble come first. */
export const inOrder = (instances) =>
  instances.toSorted(
    (one, other) => ranks.get(other.state) - ranks.get(one.state) || byName.compare(one.name, other.name),
  );

/** The keys below the directory of services, and the instance that each tells of. */
export class Catalog {
  constructor(changed) {
    this.changed = changed;
    this.plain = new Map();
    this.documents = new Map();
    this.reading = 0;
    this.clear();
  }

  /** Forgets everything, as when somebody else looks. */
  clear() {
    this.plain.clear();
    this.documents.clear();
    Object.assign(this, { ready: false, isRead: false, error: null, built: null });
  }

  /** Reads the plain keys; gives the index of the list. */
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
      const add = (child) => (child.dir ? (child.nodes ?? []).forEach(add) : this.note(values, child));
      if (node) add(node);
      this.built = null;
      if (values === this.plain) Object.assign(this, { isRead: true, error: null });
      return index;
    } catch (error) {
      // Documents are more than older engines write, and more than everybody may read.
      if (values === this.plain) this.error = error;
      throw error;
    } finally {
      this.reading -= 1;
      // Before all is there, half of it would look wrong.
      this.ready ||= this.isRead && !this.reading;
      this.changed();
    }
  }

  note(values, { key, value }) {
    const one = (values === this.documents ? instance : plain)(key, value);
    if (one) values.set(key, one);
    else values.delete(key);
  }

  /** Takes over a change. */
  hear(event) {
    const { key, dir } = event.node;
    if (!isBelow(key, PREFIX) && !isBelow(PREFIX, key)) return;
    const values = isBelow(key, DOCUMENTS) ? this.documents : this.plain;
    if (isGone(event)) {
      for (const map of [this.plain, this.documents]) {
        if (!dir) map.delete(key);
        else for (const known of [...map.keys()]) if (isBelow(known, key)) map.delete(known);
      }
    } else if (!dir) {
      this.note(values, event.node);
    }
    this.built = null;
    this.changed();
  }

  /** All instances; a plain key is one if no document accounts for it. */
  instances() {
    if (this.built) return this.built;
    const told = [...this.documents.values()];
    const known = new Set();
    for (const { service, name, ports } of told) {
      // A container stands under its own name, too.
      for (const { address } of ports) known.add(`${service}/${address}`).add(`${name}/${address}`);
    }
    const rest = [...this.plain.values()].filter(({ service, ports }) => !known.has(`${service}/${ports[0].address}`));
    this.built = [...told, ...rest];
    return this.built;
  }

  /** Instances by what `name` says of them: groups in the order of their titles. */
  groups(name) {
    const groups = new Map();
    for (const one of this.instances()) {
      const title = name(one);
      const group = groups.get(title);
      if (group) group.push(one);
      else groups.set(title, [one]);
    }
    const sorted = [...groups].sort(([one], [other]) => byName.compare(one, other));
    return sorted.map(([title, instances]) => ({ title, instances }));
  }
}
