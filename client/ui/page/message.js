// Shows a message of the server with each advised command on its own line, by the rules of `berth_wire::message`.

import { command } from './copy.js';
import { el, escapeInvisible, untrusted } from './dom.js';

/** A command in backticks. A shell's quotes may hold backticks. */
const COMMAND = /^`((?:berth|cargo|compose|curl|docker|eval|restic|ssh|systemctl) (?:'[^']*'|\\.|[^'\\`])*)`[.;,:]* */;

/** @type {(text: string) => string} The text as one word of a shell command. */
export const shellWord = (text) => (/^[\w./:=,@%+-]+$/.test(text) ? text : `'${text.replaceAll("'", "'\\''")}'`);

/** @param {string} text @returns {number} The length up to the colon before a command. Quotes hold users' text. */
function proseLength(text) {
  let [isQuoted, isEscaped] = [false, false];
  for (let at = 0; at < text.length; at += 1) {
    if (!isQuoted && text.startsWith(': `', at) && COMMAND.test(text.slice(at + 2))) return at + 1;
    if (text[at] === '"' && !isEscaped) isQuoted = !isQuoted;
    isEscaped = text[at] === '\\' && !isEscaped;
  }
  return text.length;
}

/** @param {string} text @returns {{text: string, isCommand: boolean}[]} Begins with prose. */
function split(text) {
  const parts = [];
  for (let rest = text; rest; ) {
    const [found, line] = (parts.length > 0 && COMMAND.exec(rest)) || [rest.slice(0, proseLength(rest))];
    parts.push({ text: line ?? found, isCommand: Boolean(line) });
    rest = rest.slice(found.length).replace(/^ +/, '');
  }
  return parts;
}

/** @param {string} line @param {string} [stack] @returns {HTMLElement} `compose` stands for the stack's own command. */
export function advice(line, stack) {
  const project = stack && !line.startsWith('compose -p ') ? `-p ${shellWord(stack)} ` : '';
  return command(escapeInvisible(line.replace(/^compose /, () => `berth -H cluster compose ${project}`)));
}

/**
 * Only for the server's own messages: anyone who writes keys could advise a command in other texts.
 * @param {string} text
 * @param {{tone?: string, stack?: string, href?: string}} options `href` makes the first line a link.
 * @returns {HTMLElement}
 */
export function message(text, { tone = '', stack, href } = {}) {
  const prose = (part, at) => (href && !at ? el('a', { href }, untrusted(part)) : untrusted(part));
  const lines = split(text).map((part, at) => (part.isCommand ? advice(part.text, stack) : prose(part.text, at)));
  return el('div', { class: `message ${tone}` }, lines);
}
