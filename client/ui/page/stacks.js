// The stacks view: a table of the cluster's services and jobs, or one with its problems, log, tasks and releases.

import { Charts } from './charts.js';
import { age } from './clock.js';
import { logCommand } from './containers.js';
import { deployFacts } from './deploys.js';
import { el, icon, showOnly, untrusted, update } from './dom.js';
import { pluralize } from './format.js';
import { listRoutes, routesOf } from './https.js';
import { readLogTail } from './log.js';
import { message } from './message.js';
import { Polled, readCluster } from './monitor.js';
import { labelOf, problemList, toneOf } from './problems.js';
import { RELEASE_COLUMNS, failedReleaseTone, releaseRow } from './releases.js';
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
 *   schedule?: {summary: string, zone: string},
 *   routes?: import('./https.js').Route[], problems?: import('./problems.js').Problem[], tone?: string,
 *   label?: string}} Service
 */

/** How much of a failed task's log is shown. */
const LOG_LINES = 20;
/** The CSS class for a service without a problem. Any other state is grey. */
export const TONES = { running: 'good', deploying: 'new' };
/** The states of tasks that are folded away. */
const ENDED_STATES = ['complete', 'shutdown', 'failed', 'rejected', 'remove', 'orphaned'];

/** @param {Service} service @returns {Service} */
function withShownState(service) {
  if (!service.is_stopped) return service;
  const tasks = service.tasks.filter(({ state }) => state !== 'pending').map((task) => ({ ...task, isStopped: true }));
  return { ...service, state: service.running ? 'stopping' : 'stopped', message: '', tasks };
}

/** @returns {Promise<Service[]>} */
export const readServices = async () => (await readCluster('stacks')).map(withShownState);

/** @type {(service: Service) => import('./problems.js').Problem[]} Without those that it only suffers from. */
const ownProblems = ({ problems, name }) =>
  problems.filter(({ subject }) => subject.kind === 'service' && subject.name === name);

/** @param {import('./monitor.js').Monitor} monitor @param {Service} service @returns {Service} With its badge. */
export function withProblems(monitor, service) {
  const problems = monitor.problems.about('service', service.name);
  const own = ownProblems({ ...service, problems });
  // A lost host is serious if one of its services is down, which says nothing about those that still serve.
  const isOnlyAffected = !own.length && problems.length > 0 && service.running > 0;
  const tone = isOnlyAffected ? 'mild' : toneOf(own.length ? own : problems, TONES[service.state]);
  const named = own[0] ?? problems.find(({ kind }) => kind === 'deploy_failed');
  // A deploy that has no replica yet is not down before the list says so.
  const isOutage = service.is_down && tone === 'bad';
  const label = isOutage ? 'down' : named ? labelOf(named) : service.state;
  return { ...service, problems, tone, label, routes: listRoutes(monitor, service) };
}

/** @type {(service: Service) => number} Higher is more urgent. Those that are well rank the same, and stay put. */
export const rankOf = ({ tone }) => ['mild', 'bad'].indexOf(tone) + 1;

/** @type {(service: Service) => any} What the scheduler says about it, unless a problem of its own says that. */
export const remarkOf = (service) =>
  service.message && !ownProblems(service).length && message(service.message, { tone: 'dim', stack: service.stack });

/** @type {(service: Service) => HTMLElement} */
export const stateOf = ({ tone, label }) => badge(tone, label);

/** @type {(task: Task) => boolean} */
const hasEnded = ({ state }) => ENDED_STATES.includes(state);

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

/** @type {(outdated: number, running: number) => string} */
const oldVersionNote = (outdated, running) =>
  outdated === running ? 'the old version serves' : `${outdated} with the old version`;

/** @param {Service} service @returns {any} The counts of slots, with a bar during a deploy. */
export function replicasOf({ mode, state, desired, running, up_to_date: upToDate, completed, tasks }) {
  if (state === 'scheduled' && !tasks.length) return el('span', { class: 'dim' }, 'no run yet');
  const isJob = mode.endsWith('-job');
  const isDeploying = state === 'deploying';
  const notes = [
    isJob ? running && `${running} running` : completed && `${completed} completed`,
    !isJob && isDeploying && `${upToDate} up to date`,
    !isJob && !isDeploying && upToDate < running && oldVersionNote(running - upToDate, running),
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
    cell: (service) => [
      el('a', { href: serviceLink(service.name) }, untrusted(service.name)),
      ownProblems(service).map(({ cause }) => el('small', {}, untrusted(cause))),
      remarkOf(service),
    ],
  },
  { title: 'State', order: rankOf, cell: stateOf },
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
      task.error && message(task.error, { tone: 'dim' }),
    ],
  },
  {
    title: 'State',
    order: ({ state }) => state,
    cell: ({ state, is_active: isActive, is_up_to_date: isUpToDate, isStopped }) => [
      badge(hasEnded({ state }) ? 'dim' : (TONES[state] ?? 'new'), state),
      el('small', {}, isActive ? !isUpToDate && 'old version' : !isStopped && 'replaced'),
    ],
  },
  { title: 'Host', order: ({ host }) => host, cell: hostOf },
  ...USAGE_COLUMNS,
  { title: 'Changed', order: ({ time }) => time, cell: ({ time }) => age(time / 1e9) },
];

/** @param {Service} service @returns {object} */
export function serviceRow(service) {
  const { id, name, stack, state, label, mode, image, problems } = service;
  const causes = problems.map(({ cause }) => cause);
  return { ...service, key: id, text: [name, stack, state, label, mode, image, service.message, ...causes].join(' ') };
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

/** @param {Service} service @returns {HTMLElement} */
function serviceTitle(service) {
  const title = [el('a', { href: '#/stacks' }, 'Stacks'), '›', el('h1', {}, untrusted(service.name))];
  return el(
    'header',
    { class: 'title' },
    title,
    stateOf(service),
    el('span', { class: 'replicas' }, replicasOf(service)),
  );
}

/** @param {Service} service @returns {HTMLElement} */
function serviceFacts(service) {
  const { stack, mode, cron, schedule, image, ports, routes } = service;
  const facts = [
    ...service.tasks.filter(({ id }) => service.first_crashes.includes(id)).map(firstCrash),
    routes.length > 0 && detail('Routes', routesOf(service)),
    stack && detail('Stack', untrusted(stack)),
    detail('Mode', mode),
    cron && detail('Schedule', untrusted(cron, 'mono'), (schedule?.zone ?? 'UTC') === 'UTC' && ' (UTC)'),
    schedule && detail('Runs', untrusted(schedule.summary)),
    detail('Image', untrusted(image, 'mono')),
    ports?.length > 0 && detail('Ports', untrusted(portsOf(service), 'mono')),
  ];
  return card(null, el('dl', { class: 'facts' }, facts));
}

/** @param {Service} [service] @returns {?{host?: string, container: string}} The log that may explain its trouble. */
function explainingLog(service) {
  const listed = service?.problems.find(({ log }) => log)?.log;
  if (listed) return listed;
  const isExplained = service && (ownProblems(service).length || (service.message && !service.problems.length));
  const task = (isExplained || service?.state === 'failed') && lastFailure(service);
  return task && hasContainer(task) ? { host: task.host_id, container: task.id } : null;
}

/** @param {Task} [task] @param {Polled<HTMLElement[]>} log @returns {HTMLElement} */
function logEnd(task, { value: lines, error }) {
  const origin = task && [' of ', untrusted(task.name), ' on ', hostOf(task), ', ', age(task.time / 1e9)];
  return el(
    'div',
    { class: 'log-end' },
    el('h4', {}, 'The last lines', origin),
    lines && el('div', { class: 'log mono', tabindex: '0', role: 'log' }, lines.length ? lines : 'no output'),
    error && el('p', { class: 'dim' }, 'Its host does not provide the log.'),
  );
}

/** @param {Service} service @param {string[]} logLines @returns {object[]} Without details that the log repeats. */
const withoutRepeats = ({ problems }, logLines) =>
  problems.map((problem) => ({
    ...problem,
    details: problem.details?.filter((text) => !logLines.some((line) => line.endsWith(text))),
  }));

export class Stacks {
  /** @param {import('./monitor.js').Monitor} monitor @param {() => void} changed */
  constructor(monitor, changed) {
    Object.assign(this, { monitor, head: el('div', {}), failure: el('div', { class: 'failure' }), logPath: null });
    this.list = new Polled(readServices, changed);
    this.log = new Polled(() => readLogTail(this.logPath, LOG_LINES), changed);
    this.usage = new Usage(changed);
    this.charts = new Charts(changed);
    this.stack = '';
    this.history = new Polled(() => readCluster(`stacks/${encodeURIComponent(this.stack)}/releases`), changed);
    this.releases = new Table('releases', RELEASE_COLUMNS, RELEASE_COLUMNS[0]);
    this.services = new Table('services', SERVICE_COLUMNS);
    this.tasks = new Table('tasks', TASK_COLUMNS, TASK_COLUMNS[0]);
    this.endedTasks = new Table('tasks', TASK_COLUMNS, TASK_COLUMNS.at(-1));
    this.endedTitle = el('span', {});
    this.ended = el('details', { class: 'ended' }, el('summary', {}, icon('chevron'), this.endedTitle));
    this.ended.append(this.endedTasks.element);
    this.facts = el('div', {});
    this.deploys = el('div', {});
    this.element = el('section', { class: 'page stacks', 'aria-label': 'Stacks' });
  }

  /** Discards what was read, so that it is never shown later or to another user. */
  clear() {
    this.list.clear();
    this.selectLog(null);
    this.selectStack('');
    this.usage.select('');
    this.charts.select(null);
  }

  load() {
    this.list.load();
    this.usage.load();
    this.charts.load();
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
    const service = found && withProblems(this.monitor, found);
    update(this.head, [id, service, Boolean(value), error?.message], () => [
      this.notice(id !== '' && !service),
      service && serviceTitle(service),
    ]);
    this.renderFailure(service);
    this.selectStack(service?.stack ?? '');
    this.usage.select(service?.name ?? '');
    this.charts.select(service ? { kind: 'service', name: service.name, stack: service.stack } : null);
    this.element.classList.toggle('stale', Boolean(error));

    if (service) {
      showOnly(this.element, this.head, this.failure, ...this.serviceParts(service, search));
      return;
    }
    const rows = !id && value?.map((one) => serviceRow(withProblems(this.monitor, one)));
    if (rows) this.services.show(rows, search);
    showOnly(this.element, this.head, rows && this.services.element);
  }

  /** @param {Service} service @param {string} search @returns {any[]} What follows its problems. */
  serviceParts(service, search) {
    update(this.facts, service, () => serviceFacts(service));
    const deploys = this.history.value?.deploys ?? [];
    update(this.deploys, deploys, () => card(null, el('dl', { class: 'facts' }, deployFacts(deploys, service.stack))));

    const tasks = service.tasks.map(taskRow).map((task) => ({ ...task, usage: this.usage.of(task.id) }));
    const [live, ended] = [tasks.filter((task) => !hasEnded(task)), tasks.filter(hasEnded)];
    this.tasks.show(live, search);
    this.endedTasks.show(ended, search);
    update(this.endedTitle, ended.length, () => pluralize(ended.length, 'ended task'));
    // A match must not hide in the fold.
    if (search && this.endedTasks.rows.length) this.ended.open = true;

    const releases = this.history.value?.releases.map((release) => releaseRow(release, service.name)) ?? [];
    if (releases.length) releases.at(-1).tone = failedReleaseTone(service.problems);
    this.releases.show(releases, search);
    this.charts.render();
    return [
      deploys.length && this.deploys,
      live.length && this.tasks.element,
      ended.length && this.ended,
      this.charts.element,
      this.facts,
      releases.length && this.releases.element,
    ];
  }

  /** @param {boolean} isMissing @returns {any} */
  notice(isMissing) {
    const { value, error } = this.list;
    if (error && error.status !== 404) return errorNotice('The services cannot be read', error);
    if (!value) return el('p', { class: 'notice' }, error ? 'This store has no stacks.' : 'reading …');
    return isMissing && el('p', { class: 'notice' }, 'There is no such service.');
  }

  /** Renders the causes, and below them the end of the log. @param {Service} [service] */
  renderFailure(service) {
    const source = explainingLog(service);
    const mayRead = source ? this.monitor.summary.value?.logs : null;
    this.selectLog(mayRead ? [source.host, 'logs', source.container].map(encodeURIComponent).join('/') : null);

    const logLines = this.log.value?.map((line) => line.textContent) ?? [];
    const task = source && service.tasks.find(({ id }) => id === source.container);
    const shown = [
      service?.problems,
      service?.message,
      task,
      mayRead,
      this.log.value && logLines,
      Boolean(this.log.error),
    ];
    update(this.failure, shown, () => {
      if (!service?.problems.length && !service?.message) return null;
      const causes = [problemList(withoutRepeats(service, logLines)), remarkOf(service)];
      return [
        card(null, causes, mayRead && logEnd(task, this.log)),
        mayRead === false && logCommand({ id: source.container }),
      ];
    });

    // The reason for a crash is at the log's end.
    const log = this.failure.querySelector('.log');
    if (log !== this.shownLog) log?.scrollTo(0, log.scrollHeight);
    this.shownLog = log;
  }
}
