// Polls the state of the store, the hosts and the list of problems. It adds only what the page alone can know.

import { poll } from './api.js';
import { PREFIX, STATES } from './catalog.js';
import { ROLE } from './grant.js';
import { rememberRemedies } from './message.js';
import { titleOf } from './names.js';
import { Problems } from './problems.js';
import { readStoreStatus } from './store-status.js';

/** @typedef {import('./problems.js').Problem} Problem */

/** @type {(kind: string, severity: string, cause: string) => Problem} */
const pageProblem = (kind, severity, cause) => ({ kind, subject: { kind: 'cluster' }, severity, cause });

/**
 * The latest result of a repeated request. After an error, `value` is the last known one, unless the resource is gone
 * or the user may not read it.
 * @template T
 */
export class Polled {
  /** @param {() => Promise<T>} read @param {() => void} changed */
  constructor(read, changed) {
    Object.assign(this, { read, changed });
    this.clear();
  }

  /** Discards the result and any request in flight. */
  clear() {
    Object.assign(this, { value: null, error: null, request: null });
  }

  /** Sends the request, unless one is in flight. */
  async load() {
    if (this.request) return;
    const request = (this.request = this.read());
    const [{ value, reason: error = null }] = await Promise.allSettled([request]);
    if (request !== this.request) return;
    const lastKnown = error?.isUnauthorized || error?.status === 404 ? null : this.value;
    Object.assign(this, { value: value ?? lastKnown, error, request: null });
    this.changed();
  }
}

/** @param {string} path Under `/berth/hosts/`. @returns {Promise<any>} */
export async function readCluster(path) {
  const response = await (await poll(`../berth/hosts/${path}`)).json();
  rememberRemedies(path, response);
  return response;
}

/** @type {(row: object) => object} Adds the heading under which the catalog would list an expected registration. */
const withTitle = (row) => ({
  ...row,
  title: titleOf({ name: row.container_name, id: row.container, service: row.name, project: row.project }),
});

export class Monitor {
  /** @param {import('./catalog.js').Catalog} catalog @param {() => void} changed */
  constructor(catalog, changed) {
    Object.assign(this, {
      catalog,
      isOutdated: false,
      isWatchLost: false,
      isRevoked: false,
      problems: new Problems([]),
    });
    this.store = new Polled(readStoreStatus, changed);
    this.summary = new Polled(() => readCluster('summary'), changed);
    this.ownList = new Polled(() => readCluster('problems'), changed);
  }

  /** Discards what was read, so that it is never shown to another user. */
  clear() {
    this.summary.clear();
    this.ownList.clear();
  }

  /** Polls once. A hidden tab does not poll, so its data is outdated until the next responses. */
  async load() {
    if (document.hidden) this.isOutdated = true;
    else await Promise.all([this.store.load(), this.loadList()]);
    const isReading = [this.store, this.summary, this.ownList].some(({ request }) => request);
    if (!document.hidden && !isReading) this.isOutdated = false;
  }

  async loadList() {
    await this.summary.load();
    if (this.listSource === this.ownList) await this.ownList.load();
    else this.ownList.clear();
  }

  /** @returns {Polled<object>} A host without a cluster has no summary, but a list of its own. */
  get listSource() {
    return this.summary.error?.status === 404 ? this.ownList : this.summary;
  }

  /** @returns {?Error} Why there is no list. */
  get listError() {
    return this.listSource.error;
  }

  /** @returns {?import('./problems.js').ProblemList} Null unless it is current. */
  get list() {
    if (this.isOutdated || this.listError) return null;
    return (this.listSource === this.summary ? this.summary.value?.problem_list : this.ownList.value) ?? null;
  }

  /** @returns {boolean} Whether the state is not known yet. */
  get isChecking() {
    return this.isOutdated || [this.store, this.listSource].some(({ value, error }) => !value && !error);
  }

  /** @returns {boolean} Whether the page may be showing the past. */
  get isStale() {
    const { store, summary } = this;
    const isOld = summary.value && (summary.error || !summary.value.is_current);
    return Boolean(this.isOutdated || store.error || this.problems.ofKind('no_quorum').length || isOld);
  }

  /** Takes the latest responses as the problems that all views show. */
  collectProblems() {
    // Only a response ends this: the port may close after it has rejected the grant.
    const { error } = this.store;
    this.isRevoked = Boolean(error) && (error.isRevoked || this.isRevoked);
    rememberRemedies('notes', this.list?.notes);
    this.problems = new Problems(this.isOutdated ? [] : this.currentProblems());
  }

  /** @returns {Problem[]} */
  currentProblems() {
    const { store, summary, list, listError } = this;
    if (store.error) return [this.storeProblem()];
    if (list && this.listSource === summary) return list.problems;
    if (list) return [...list.problems, ...this.failingRegistrations(list.problems)];
    if (this.isChecking) return [];

    // Without a list, the member's own checks are all that there is.
    const isUnknown = listError && !listError.isUnauthorized && listError.status !== 404;
    const unread = () => pageProblem('no_response', 'warning', `The problems cannot be read: ${listError.message}`);
    return [...store.value.problems, ...this.failingRegistrations([]), ...(isUnknown ? [unread()] : [])];
  }

  /** @returns {Problem} Why the store's status cannot be read. */
  storeProblem() {
    const problem = (kind, cause) => pageProblem(kind, 'serious', `${cause}. The page shows the last known state.`);
    if (this.isRevoked) return problem('no_access', 'Your access was revoked or has expired: ask for a new grant');

    const { status, message } = this.store.error;
    // `berth ui` responds with 502 if it gets no connection.
    if (ROLE && (!status || status === 502)) {
      // Hosts close this port soon after the last grant, and a page in the background may have missed that.
      return problem('no_access', 'Your access was revoked or has expired, or this host is down or without quorum');
    }
    return problem('no_response', `The store does not respond${status ? ` (${message})` : ''}`);
  }

  /**
   * Repeats what engines say of their registrations, which a store without a cluster does not list.
   * @param {Problem[]} listed @returns {Problem[]}
   */
  failingRegistrations(listed) {
    if (this.isWatchLost) return [];
    const known = new Problems(listed);
    const isNews = ({ state, id, title }) =>
      STATES[state] === 'bad' && !known.aboutContainer(id).length && !known.about('service', title).length;
    const groups = [...Map.groupBy(this.catalog.instances(), ({ title }) => title)];
    return groups
      .filter(([, instances]) => instances.every(isNews))
      .map(([name]) => ({
        kind: 'container_failing',
        subject: { kind: 'registration', name },
        severity: 'warning',
        cause: 'has no healthy instance',
      }));
  }

  /** @returns {object[]} The summary's services that the catalog lacks right now. */
  unregistered() {
    const { ready, error, plain, documents } = this.catalog;
    if (!ready || error || this.isWatchLost) return [];
    const registered = new Set([...plain.values(), ...documents.values()].map(({ service }) => service));
    const { services = [] } = this.summary.value ?? {};
    const listed = new Set(this.catalog.instances().map(({ title }) => title));
    const containers = new Set([...documents.values()].map(({ id }) => id.slice(0, 12)));
    const undocumented = new Set(this.catalog.instances().map((entry) => entry.plain && entry.service));
    // Another project's instance of the same name is no substitute. A plain key does not say whose it is.
    const isPresent = ({ name, title, container }) =>
      title === name
        ? registered.has(name)
        : listed.has(title) || containers.has(container.slice(0, 12)) || undocumented.has(name);
    const absent = services.map(withTitle).filter((row) => row.prefix === PREFIX && !isPresent(row));
    return [...new Map(absent.map((row) => [`${row.title}/${row.container}`, row])).values()];
  }

  /** @returns {Map<string, object[]>} By title: the services that are down, and the registrations that are lost. */
  missingServices() {
    const { problems } = this;
    const explained = this.unregistered().flatMap((row) => {
      const causes = problems.aboutContainer(row.container);
      return causes.length ? { ...row, causes } : [];
    });
    const down = this.summary.value?.down_services ?? [];
    const outages = down.flatMap((service) => {
      const [outage] = problems.about('service', service);
      return outage ? [[service, [{ service, outage }]]] : [];
    });
    return new Map([...Map.groupBy(explained, ({ title }) => title), ...outages]);
  }
}
