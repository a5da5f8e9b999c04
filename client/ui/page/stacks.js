// The stacks view: a table of the cluster's services and jobs, or one with its last failure, tasks and releases.

import { age, logCommand } from './containers.js';
import { el, showOnly, untrusted, update } from './dom.js';
import { routesOf, withRoutes } from './https.js';
import { readLogTail } from './log.js';
import { message } from './message.js';
import { Polled, readCluster } from './monitor.js';
import { RELEASE_COLUMNS, releaseRow } from './releases.js';
import { containerLink, hostLink, route, serviceLink } from './route.js';
import { Table, badge, card, detail } from './table.js';
import { errorNotice } from './trouble.js';
import { USAGE_COLUMNS, Usage } from './usage.js';

/**
 * @typedef {{id: string, name: string, alias: string, host: string, host_id: string, state: string, error: string,
 *   is_active: boolean, is_up_to_date: boolean, time: number}} Task
 * @typedef {{id: string, name: string, stack: string, image: string, mode: string, cron: string, ports: ?object[],
 *   desired: number, running: number, up_to_date: number, completed: number, state: string, message: string,
 *   is_down: boolean, is_stopped: boolean, first_crashes: string[], tasks: Task[],
 *   routes?: import('./https.js').Route[]}} Service
 */

/** How much of a failed task's log is shown. */
const LOG_LINES = 20;
/** The CSS class for each state of a service, least urgent first. */
export const STATES = {
  stopped: 'dim',
  stopping: 'dim',
  completed: 'dim',
  scheduled: 'dim',
  running: 'good',
  deploying: 'new',
  degraded: 'mild',
  failed: 'bad',
  down: 'bad',
};
/** The same for tasks. Any other state is on the way to `running`. */
const TASK_STATES = {
  complete: 'dim',
  shutdown: 'dim',
  running: 'good',
  pending: 'mild',
  failed: 'bad',
  rejected: 'bad',
};

/** @param {Service} service @returns {Service} */
function withShownState(service) {
  if (!service.is_stopped) return service.is_down ? { ...service, state: 'down' } : service;
  const tasks = service.tasks.filter(({ state }) => state !== 'pending').map((task) => ({ ...task, isStopped: true }));
  return { ...service, state: service.running ? 'stopping' : 'stopped', message: '', tasks };
}

/** @returns {Promise<Service[]>} */
export const readServices = async () => (await readCluster('stacks')).map(withShownState);

/** @type {(service: Service) => any} What is wrong with it. */
export const problemOf = ({ message: text, state, stack }) =>
  text && message(text, { tone: STATES[state] === 'bad' ? 'bad' : 'mild', stack });

/** @type {(service: Service) => HTMLElement} */
export const stateOf = ({ state }) => badge(STATES[state] ?? 'dim', state);

/** @type {(task: Task) => any} */
const hostOf = ({ host, host_id: id }) => (id ? el('a', { href: hostLink(id) }, untrusted(host)) : 'no host');

/** @type {(task: Task) => boolean} */
const hasContainer = ({ host_id: host, state }) => host !== '' && !['pending', 'preparing', 'rejected'].includes(state);

/** @type {(service: ?Service) => Task | undefined} */
const lastFailure = (service) =>
  service?.tasks.filter(({ error }) => error).sort((one, other) => other.time - one.time)[0];

/** @type {(service: Service) => string} */
export const portsOf = ({ ports }) => {
  const label = ({ PublishedPort, TargetPort, Protocol }) =>
    `${PublishedPort ? `${PublishedPort}→` : ''}${TargetPort}/${Protocol}`;
  return (ports ?? []).map(label).join(', ');
};

/** @param {Service} service @returns {any} The counts of slots, with a bar during a deploy. */
export function replicasOf({ mode, state, desired, running, up_to_date: upToDate, completed, tasks }) {
  if (state === 'scheduled' && !tasks.length) return el('span', { class: 'dim' }, 'no run yet');
  const isJob = mode.endsWith('-job');
  const isDeploying = state === 'deploying';
  const notes = [
    isJob ? running && `${running} running` : completed && `${completed} completed`,
    !isJob && (isDeploying || upToDate < running) && `${upToDate} up to date`,
  ];
  return [
    isJob ? `${completed}/${desired} completed` : `${running}/${desired} running`,
    isDeploying && el('progress', { max: desired, value: isJob ? completed : upToDate, 'aria-label': 'Progress' }),
    el('small', {}, notes.filter(Boolean).join(' · ')),
  ];
}

/** @type {import('./table.js').Column[]} */
const SERVICE_COLUMNS = [
  {
    title: 'Service',
    order: ({ name }) => name,
    cell: (service) => [el('a', { href: serviceLink(service.name) }, untrusted(service.name)), problemOf(service)],
  },
  { title: 'State', order: ({ state }) => Object.keys(STATES).indexOf(state), cell: stateOf },
  { title: 'Replicas', order: ({ desired }) => desired, cell: replicasOf },
  { title: 'Ports', order: portsOf, cell: (service) => untrusted(portsOf(service), 'mono') },
  { title: 'Image', order: ({ image }) => image, cell: ({ image }) => untrusted(image.split('@')[0], 'dim') },
  { title: 'Stack', order: ({ stack }) => stack, cell: ({ stack }) => untrusted(stack || '–') },
];

/** @type {import('./table.js').Column[]} */
const TASK_COLUMNS = [
  {
    title: 'Task',
    order: ({ name, recency }) => `${name} ${recency}`,
    cell: (task) => [
      hasContainer(task) ? el('a', { href: containerLink(task.id) }, untrusted(task.name)) : untrusted(task.name),
      el('small', {}, untrusted([task.alias, task.key].filter(Boolean).join(' · '))),
      task.error && message(task.error, { tone: 'bad' }),
    ],
  },
  {
    title: 'State',
    order: ({ state }) => state,
    cell: ({ state, is_active: isActive, is_up_to_date: isUpToDate, isStopped }) => [
      badge(TASK_STATES[state] ?? 'new', state),
      el('small', {}, isActive ? !isUpToDate && 'outdated' : !isStopped && 'replaced'),
    ],
  },
  { title: 'Host', order: ({ host }) => host, cell: hostOf },
  ...USAGE_COLUMNS,
  { title: 'Changed', order: ({ time }) => time, cell: ({ time }) => age(time / 1e9) },
];

/** @param {Service} service @returns {object} */
export function serviceRow(service) {
  const { id, name, stack, state, mode, image } = service;
  return { ...service, key: id, text: [name, stack, state, mode, image, service.message].join(' ') };
}

/** @param {Task} task @param {number} position @param {Task[]} all By slot, oldest first. @returns {object} */
function taskRow(task, position, all) {
  const { id, name, alias, state, host, error } = task;
  const key = id.slice(0, 12);
  return { ...task, recency: all.length - position, key, text: [key, name, alias, state, host, error].join(' ') };
}

/** @type {(task: Task) => any} */
const firstCrash = ({ id, name, error, time }) =>
  detail('First crash', el('a', { href: containerLink(id) }, untrusted(`${name}: ${error}`)), ', ', age(time / 1e9));

/** @param {Service} service @returns {any[]} */
function serviceDetails(service) {
  const { name, stack, mode, cron, image, ports, routes } = service;
  const title = [el('a', { href: '#/stacks' }, 'Stacks'), '›', el('h1', {}, untrusted(name))];
  const facts = [
    service.message && detail('Problem', problemOf(service)),
    ...service.tasks.filter(({ id }) => service.first_crashes.includes(id)).map(firstCrash),
    detail('Replicas', replicasOf(service)),
    routes.length > 0 && detail('Routes', routesOf(service)),
    stack && detail('Stack', untrusted(stack)),
    detail('Mode', mode),
    cron && detail('Schedule', untrusted(cron, 'mono'), ' (UTC)'),
    detail('Image', untrusted(image, 'mono')),
    ports?.length > 0 && detail('Ports', untrusted(portsOf(service), 'mono')),
  ];
  return [el('header', { class: 'title' }, title, stateOf(service)), card(null, el('dl', { class: 'facts' }, facts))];
}

/** @param {Task} task @param {Polled<HTMLElement[]>} log @returns {HTMLElement} */
function failureCard(task, { value: lines, error }) {
  return card(
    'Last failure',
    el('p', {}, untrusted(task.name), ' on ', hostOf(task), ', ', age(task.time / 1e9)),
    message(task.error, { tone: 'bad' }),
    lines && el('div', { class: 'log mono', tabindex: '0', role: 'log' }, lines.length ? lines : 'no output'),
    error && el('p', { class: 'dim' }, 'Its host does not provide the log.'),
  );
}

export class Stacks {
  /** @param {import('./monitor.js').Monitor} monitor @param {() => void} changed */
  constructor(monitor, changed) {
    Object.assign(this, { monitor, head: el('div', {}), failure: el('div', { class: 'failure' }), logPath: null });
    this.list = new Polled(readServices, changed);
    this.log = new Polled(() => readLogTail(this.logPath, LOG_LINES), changed);
    this.usage = new Usage(changed);
    this.stack = '';
    this.history = new Polled(() => readCluster(`stacks/${encodeURIComponent(this.stack)}/releases`), changed);
    this.releases = new Table('releases', RELEASE_COLUMNS, RELEASE_COLUMNS[0]);
    this.services = new Table('services', SERVICE_COLUMNS);
    this.tasks = new Table('tasks', TASK_COLUMNS, TASK_COLUMNS[0]);
    this.element = el('section', { class: 'page stacks', 'aria-label': 'Stacks' });
  }

  /** Discards what was read, so that it is never shown later or to another user. */
  clear() {
    this.list.clear();
    this.selectLog(null);
    this.selectStack('');
    this.usage.select('');
  }

  load() {
    this.list.load();
    this.usage.load();
    if (this.logPath) this.log.load();
    if (this.stack) this.history.load();
  }

  /** @param {string} stack Empty for none. */
  selectStack(stack) {
    if (stack === this.stack) return;
    this.stack = stack;
    this.history.clear();
    if (stack) this.history.load();
  }

  /** @param {?string} path */
  selectLog(path) {
    if (path === this.logPath) return;
    this.logPath = path;
    this.log.clear();
    if (path) this.log.load();
  }

  /** @param {string} search */
  render(search) {
    const { value, error } = this.list;
    const { id } = route();
    const found = value?.find(({ name }) => name === id);
    const service = found && withRoutes(this.monitor, found);
    update(this.head, [id, service, Boolean(value), error?.message], () => [
      this.notice(id !== '' && !service),
      service && serviceDetails(service),
    ]);
    this.renderFailure(lastFailure(service));
    this.selectStack(service?.stack ?? '');
    this.usage.select(service?.name ?? '');
    const tasks = service?.tasks.map(taskRow).map((task) => ({ ...task, usage: this.usage.of(task.id) }));
    const [table, rows] = id ? [this.tasks, tasks] : [this.services, value?.map(serviceRow)];
    if (rows) table.show(rows, search);
    const releases = this.history.value?.releases.map((release) => releaseRow(release, id)) ?? [];
    this.releases.show(releases, search);
    this.element.classList.toggle('stale', Boolean(error));
    showOnly(this.element, this.head, this.failure, rows && table.element, releases.length && this.releases.element);
  }

  /** @param {boolean} isMissing @returns {any} */
  notice(isMissing) {
    const { value, error } = this.list;
    if (error && error.status !== 404) return errorNotice('The services cannot be read', error);
    if (!value) return el('p', { class: 'notice' }, error ? 'This store has no stacks.' : 'reading …');
    return isMissing && el('p', { class: 'notice' }, 'There is no such service.');
  }

  /** @param {Task} [task] */
  renderFailure(task) {
    const mayRead = task && hasContainer(task) ? this.monitor.summary.value?.logs : null;
    this.selectLog(mayRead ? [task.host_id, 'logs', task.id].map(encodeURIComponent).join('/') : null);
    const shown = [task, mayRead, this.log.value?.map((line) => line.textContent), Boolean(this.log.error)];
    update(this.failure, shown, () => task && [failureCard(task, this.log), mayRead === false && logCommand(task)]);
  }
}
