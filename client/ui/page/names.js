// The names under which the page shows tasks and registrations.

/** `SERVICE.SLOT.ID`. The slot of a global service is the ID of a host. */
const TASK_NAME = /^(.+)\.(?:(\d{1,20})|([0-9a-f]+))\.([0-9a-f]{12})[0-9a-f]{13}$/;

/** @typedef {{name: string, id: string}} Named A container, with its full or short ID. */

/** @param {Named} container @returns {?{service: string, slot?: string, hostId?: string}} Null unless it is a task. */
export function taskOf({ name, id }) {
  const [, service, slot, hostId, shortId] = TASK_NAME.exec(name) ?? [];
  return service && id.startsWith(shortId) ? { service, slot, hostId } : null;
}

/** @param {Named} container @param {string} [host] @returns {string} For a task, `web.2` or `web.HOST`. */
export function shortName(container, host) {
  const task = taskOf(container);
  return task ? `${task.service}.${task.slot ?? (host || task.hostId.slice(0, 12))}` : container.name;
}

/**
 * The heading of a registration. It is the same for all names of a task, and differs between projects.
 * @param {Named & {service: string, project?: string}} entry @returns {string}
 */
export const titleOf = (entry) =>
  taskOf(entry)?.service ?? (entry.project ? `${entry.service} (${entry.project})` : entry.service);
