// The grant whose certificate has loaded the page. A certificate's role never changes.

/** `admin`, `deployer` or `read-only`, which the store writes into the page; empty without a grant. */
export const ROLE = document.documentElement.dataset.role;

/** Whether the page offers to change keys. What a signed-in user may write, only the attempt shows. */
export const MAY_WRITE = ROLE !== 'read-only';

/** The projects of a grant that is for some, such as `shop` and `pr-*`. Such a page has no registrations. */
export const PROJECTS = document.documentElement.dataset.projects?.split(',').filter(Boolean) ?? [];

/** The v2 directory with which the keys begin, since such a grant cannot list the root. */
export const FIRST_DIRECTORY = PROJECTS.length
  ? `/projects/${(PROJECTS.find((name) => !name.endsWith('*')) ?? PROJECTS[0]).replace('*', '1')}`
  : '';
