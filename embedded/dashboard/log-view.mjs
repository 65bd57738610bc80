// Displays the most recent log lines. Old lines are dropped when new ones arrive, and not when they are drawn, because
// a background tab draws nothing.

import { h } from './dom.mjs';
import { styledSpan } from './shell.mjs';

/** @import { LogLine } from './log-decoder.mjs' */

const MAX_LINES = 10_000;
/** The total size of all lines, in characters. Each run counts as `RUN_SIZE` more, because it needs an element. */
export const MAX_SIZE = 4_000_000;
const RUN_SIZE = 80;
const SOURCE_COLORS = 6;

/**
 * Sorts lines by timestamp. A line without one stays after its predecessor.
 * @template {{ time: string }} T
 * @param {T[]} lines
 */
export function merge(lines) {
  let time = '';
  const dated = lines.map((line) => {
    time = line.time || time;
    return { time, line };
  });

  return dated.sort((a, b) => Number(a.time > b.time) - Number(a.time < b.time)).map(({ line }) => line);
}

export class LogView {
  element = h('pre', { class: 'log wrap', tabindex: 0, 'aria-label': 'Log' });
  /** @type {Map<LogLine, { size: number, element?: HTMLElement }>} In display order. */
  #rows = new Map();
  /** @type {Set<LogLine>} */
  #changed = new Set();
  /** @type {Map<string, number>} */
  #colors = new Map();
  #options = { filter: '', timestamps: false };
  #size = 0;
  #frame = 0;
  #needsSort = false;

  get isEmpty() {
    return this.#rows.size === 0;
  }

  /**
   * Appends new lines, and updates known lines in place.
   * @param {LogLine[]} lines
   */
  add(lines, sortByTime = false) {
    for (const line of lines) {
      const row = this.#rows.get(line) ?? { size: 0 };
      const size = line.runs.reduce((total, { text }) => total + text.length + RUN_SIZE, 0);

      this.#size += size - row.size;
      this.#rows.set(line, { ...row, size });
      this.#changed.add(line);
    }

    this.#trim(MAX_LINES);
    this.#needsSort ||= sortByTime;
    this.#frame ||= requestAnimationFrame(() => this.#draw());
  }

  /** @param {{ filter: string, timestamps: boolean }} options */
  configure({ filter, timestamps }) {
    this.#options = { filter: filter.toLowerCase(), timestamps };
    this.add([...this.#rows.keys()]);
  }

  clear() {
    this.#trim(0);
  }

  stop() {
    cancelAnimationFrame(this.#frame);
  }

  /** @param {number} maxLines */
  #trim(maxLines) {
    for (const [line, { size, element }] of this.#rows) {
      if (this.#rows.size <= maxLines && this.#size <= MAX_SIZE) return;

      element?.remove();
      this.#size -= size;
      this.#rows.delete(line);
      this.#changed.delete(line);
    }
  }

  #draw() {
    const { scrollTop, clientHeight, scrollHeight } = this.element;
    const isAtEnd = scrollTop + clientHeight > scrollHeight - 40;

    for (const line of this.#changed) this.#drawLine(line);
    if (this.#needsSort) this.#sort();
    if (isAtEnd) this.element.scrollTop = this.element.scrollHeight;

    this.#changed.clear();
    this.#needsSort = false;
    this.#frame = 0;
  }

  #sort() {
    const sorted = merge([...this.#rows].map(([line, row]) => ({ time: line.time, line, row })));

    this.#rows = new Map(sorted.map(({ line, row }) => [line, row]));
    this.element.replaceChildren(...sorted.map(({ row }) => row.element));
  }

  /** @param {LogLine} line */
  #drawLine(line) {
    const row = this.#rows.get(line);
    if (!row) return;

    const element = row.element ?? h('div', {});
    if (!row.element) this.element.append(element);
    row.element = element;

    const { filter, timestamps } = this.#options;
    const { source, time, runs, isTruncated } = line;
    element.hidden = !source.includes(filter) && !runs.map(({ text }) => text).join('').toLowerCase().includes(filter);
    if (element.hidden) return;

    element.replaceChildren(...[
      source && this.#label(source),
      timestamps && time && `${time.slice(0, 23).replace('T', ' ')}  `,
      ...runs.map(({ text, style }) => (Object.keys(style).length > 0 ? styledSpan(style, text) : text)),
      isTruncated && h('span', { class: 'dim' }, ' … (download the log for the rest of this line)'),
      '\n',
    ].filter(Boolean));
  }

  /** @param {string} source */
  #label(source) {
    if (!this.#colors.has(source)) this.#colors.set(source, this.#colors.size % SOURCE_COLORS);
    return h('b', { class: `from c${this.#colors.get(source)}` }, `${source} `);
  }
}
