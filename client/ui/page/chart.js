// One chart over time, drawn by uPlot, with marks on its time axis and a legend that follows the pointer.

import { el } from './dom.js';

/**
 * @typedef {{label: string, value: (row: object) => ?number, color: string, isLimit?: boolean}} Curve `color` names a
 *   CSS variable.
 * @typedef {{title: string, curves: Curve[], format: (value: number) => string, minTop: number, isBytes?: boolean,
 *   hasBars?: boolean}} ChartKind `minTop` keeps the noise of an idle service from filling the chart.
 * @typedef {{time: number, label: string, color: string}} Mark
 * @typedef {{since: number, until: number, step: number, times: number[], rows: Array<?object>}} Course
 */

const HEIGHT_PX = 160;
/** Leaves space above the curves for the numbers of releases. */
const PADDING_PX = [16, 8, 0, 0];
const FONT = '11px system-ui, sans-serif';
/** The ticks of an axis of bytes. */
const POWERS_OF_TWO = Array.from({ length: 50 }, (_, power) => 2 ** power);
const WHOLE_NUMBERS = [1, 10, 100, 1e3, 1e4, 1e5].flatMap((power) => [power, 2 * power, 5 * power]);
const SECONDS_PER_DAY = 86_400;

/** @type {(name: string) => string} It is read at each draw, since the browser's theme can change. */
const colorOf = (name) => getComputedStyle(document.documentElement).getPropertyValue(`--${name}`).trim();

/** @type {(unixSeconds: number) => string} */
const dateOf = (unixSeconds) =>
  new Date(1000 * unixSeconds).toLocaleDateString('en', { month: 'short', day: 'numeric' });

/** @type {(unixSeconds: number) => string} */
const clockOf = (unixSeconds) => new Date(1000 * unixSeconds).toTimeString().slice(0, 5);

/** @type {(unixSeconds: number) => string} In the browser's time zone. */
export const momentOf = (unixSeconds) => `${dateOf(unixSeconds)}, ${clockOf(unixSeconds)}`;

/** @param {ChartKind} kind @returns {object[]} */
function axesOf({ format, isBytes, hasBars }) {
  const look = { font: FONT, stroke: () => colorOf('soft'), grid: { stroke: () => colorOf('line'), width: 1 } };
  const isDate = (time, increment) => increment >= SECONDS_PER_DAY || clockOf(time) === '00:00';
  const times = (_plot, ticks, _axis, _space, increment) =>
    ticks.map((time) => (isDate(time, increment) ? dateOf(time) : clockOf(time)));
  const increments = (isBytes && { incrs: POWERS_OF_TWO }) || (hasBars && { incrs: WHOLE_NUMBERS });
  return [
    { ...look, ticks: { show: false }, size: 24, space: 56, values: times },
    {
      ...look,
      ticks: { show: false },
      size: 60,
      space: 28,
      values: (_plot, ticks) => ticks.map(format),
      ...increments,
    },
  ];
}

/** A value between two gaps has no line, so it gets a dot. @param {object} plot @param {number} index */
function lonePoints(plot, index) {
  const values = plot.data[index];
  const isLone = (at) => values[at] !== null && (values[at - 1] ?? null) === null && (values[at + 1] ?? null) === null;
  return [...values.keys()].filter(isLone);
}

/** @param {ChartKind} kind @param {Curve} curve @returns {object} */
function seriesOf({ hasBars }, { color, isLimit }) {
  const stroke = () => colorOf(color);
  if (hasBars) return { stroke, fill: stroke, paths: uPlot.paths.bars({ size: [0.6, 6, 2] }), points: { show: false } };
  const points = { show: false, filter: lonePoints, size: 5, fill: stroke };
  return isLimit ? { stroke, width: 1, dash: [6, 4], points } : { stroke, width: 1.5, points };
}

export class Chart {
  /** @param {ChartKind} kind */
  constructor(kind) {
    Object.assign(this, { kind, marks: [], course: null, plot: null, isZoomed: false });
    this.moment = el('small', {});
    this.values = kind.curves.map(() => el('b', {}));
    const entries = kind.curves.map(({ label, color }, at) =>
      el('span', { class: color }, label, ' ', this.values[at]),
    );
    this.area = el('div', { class: 'plot', role: 'img', 'aria-label': `Chart of ${kind.title}` });
    const caption = el('figcaption', {}, el('h4', {}, kind.title), this.moment);
    this.element = el('figure', { class: 'chart' }, caption, this.area, el('div', { class: 'legend' }, entries));
    new ResizeObserver(() => this.draw()).observe(this.area);
    matchMedia('(prefers-color-scheme: dark)').addEventListener('change', () => this.draw());
  }

  /** @param {Course} course @param {Mark[]} marks */
  show(course, marks) {
    Object.assign(this, { course, marks });
    this.draw();
  }

  /** Also ends a zoom. */
  clear() {
    this.plot?.destroy();
    Object.assign(this, { course: null, plot: null, isZoomed: false });
  }

  draw() {
    const width = this.area.clientWidth;
    if (!this.course || !width) return;

    const { times, rows } = this.course;
    const data = [times, ...this.kind.curves.map(({ value }) => rows.map((row) => (row && value(row)) ?? null))];
    this.plot ??= new uPlot(this.options(width), data, this.area);
    this.plot.setData(data, !this.isZoomed);
    this.plot.setSize({ width, height: HEIGHT_PX });
    this.showValues(this.plot.cursor.idx);
  }

  /** @param {number} width @returns {object} */
  options(width) {
    const { kind } = this;
    const noteZoom = ({ scales: { x } }) => {
      this.isZoomed = x.min > this.course.times[0] || x.max < this.course.times.at(-1);
    };
    return {
      width,
      height: HEIGHT_PX,
      padding: PADDING_PX,
      legend: { show: false },
      cursor: { y: false, sync: { key: 'usage' } },
      scales: { y: { range: (_plot, _min, max) => [0, 1.05 * Math.max(max ?? 0, kind.minTop)] } },
      axes: axesOf(kind),
      series: [{}, ...kind.curves.map((curve) => seriesOf(kind, curve))],
      hooks: {
        drawAxes: [(plot) => this.drawMarks(plot)],
        setCursor: [(plot) => this.showValues(plot.cursor.idx)],
        setScale: [noteZoom],
      },
    };
  }

  /** @param {?number} pointed The row under the pointer. Without one, the legend has the latest. */
  showValues(pointed) {
    const { times, rows } = this.course;
    const at = pointed ?? rows.findLastIndex(Boolean);
    this.moment.textContent = times[at] ? momentOf(times[at]) : '';
    this.kind.curves.forEach(({ value }, curve) => {
      const number = (rows[at] && value(rows[at])) ?? null;
      this.values[curve].textContent = number === null ? '–' : this.kind.format(number);
      this.values[curve].parentElement.hidden = !rows.some((row) => row && (value(row) ?? null) !== null);
    });
  }

  /** Draws a line for each mark, and its label where no earlier one is. @param {object} plot */
  drawMarks(plot) {
    const { ctx: pen, bbox: box } = plot;
    const labels = [];
    pen.save();
    Object.assign(pen, { lineWidth: uPlot.pxRatio, textAlign: 'center', textBaseline: 'bottom' });
    pen.setLineDash([2 * uPlot.pxRatio, 2 * uPlot.pxRatio]);

    for (const { time, label, color } of this.marks) {
      const x = Math.round(plot.valToPos(Math.min(time, this.course.times.at(-1)), 'x', true));
      if (x < box.left || x > box.left + box.width + 1) continue;
      pen.strokeStyle = pen.fillStyle = colorOf(color);
      pen.beginPath();
      pen.moveTo(x, box.top);
      pen.lineTo(x, box.top + box.height);
      pen.stroke();

      const halfWidth = pen.measureText(`${label} `).width / 2;
      if (labels.some((other) => Math.abs(x - other.x) < halfWidth + other.halfWidth)) continue;
      pen.fillText(label, x, box.top - uPlot.pxRatio);
      labels.push({ x, halfWidth });
    }
    pen.restore();
  }
}
