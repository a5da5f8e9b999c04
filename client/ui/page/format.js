// Human-readable numbers, sizes and durations.

/** `1,234`. */
export const count = (number) => number.toLocaleString('en');

/** `1 key`, `2 keys`. */
export const pluralize = (number, noun) => `${count(number)} ${noun}${number === 1 ? '' : 's'}`;

/** A length in bytes. */
export function bytes(length) {
  if (length < 1000) return pluralize(length, 'byte');
  return length < 1e6 ? `${(length / 1e3).toFixed(1)} kB` : `${(length / 1e6).toFixed(1)} MB`;
}

/** @param {number} size Memory or disk space in bytes. @returns {string} `7.6 GiB`, `120 GiB`. */
export function binaryBytes(size) {
  const units = ['B', 'KiB', 'MiB', 'GiB', 'TiB', 'PiB', 'EiB'];
  const power = Math.floor(Math.log2(Math.max(1, size)) / 10);
  const scaled = size / 1024 ** power;
  return `${Number(scaled.toFixed(scaled < 10 ? 1 : 0))} ${units[power]}`;
}

/** The size of a string in UTF-8 bytes. */
export const sizeOf = (text) => new Blob([text]).size;

/** Seconds in the two largest units: `2 h 5 min`. */
export function duration(seconds) {
  const units = [
    ['d', 86_400],
    ['h', 3_600],
    ['min', 60],
    ['s', 1],
  ];
  let rest = Math.max(0, Math.round(seconds));
  const parts = [];
  for (const [unit, length] of units) {
    const whole = Math.floor(rest / length);
    if (whole) parts.push(`${whole} ${unit}`);
    else if (parts.length) break;
    rest -= whole * length;
    if (parts.length === 2) break;
  }
  return parts.join(' ') || '0 s';
}

/** The time elapsed since a timestamp; empty if it cannot be parsed. */
export function ago(text) {
  const timestamp = Date.parse(text);
  return Number.isNaN(timestamp) ? '' : duration((Date.now() - timestamp) / 1000).split(/(?<=[a-z]) /)[0];
}
