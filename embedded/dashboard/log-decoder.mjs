// Turns a container's log stream into styled lines. It applies colors and cursor movements within a line, which
// progress bars use, and drops all other control sequences. The size of a line is bounded. No I/O.

import { styled } from './screen.mjs';

/**
 * @typedef {{ text: string, style: object }} Run Text in one style.
 * @typedef {{ time: string, runs: Run[], isTruncated: boolean, source: string }} LogLine
 */

export const MAX_LINE_LENGTH = 65_536;
const MAX_RUNS = 500;
/** Each token visits all runs of its line. This limits those visits for each character of the input. */
const WORK_PER_CHARACTER = 16;
const MAX_SEQUENCE_LENGTH = 4096;

/* eslint-disable no-control-regex -- These patterns match terminal control sequences. */
const TOKEN = new RegExp([
  /(?<text>[^\x00-\x08\x0a-\x1f\x7f]+)/,
  /(?<incomplete>\x1b(?:\[[ -?]*|\][^\x07\x1b\n]*\x1b?|[ -/]*)$)/,
  /\x1b\[(?<parameters>[ -?]*)(?<command>[@-~])/,
  // A window title or a hyperlink.
  /\x1b\][^\x07\x1b\n]*(?:\x07|\x1b\\)/,
  /\x1b[ -/]*[0-~]/,
  /[^]/,
].map(({ source }) => source).join('|'), 'g');
/* eslint-enable no-control-regex */

/**
 * Separates a line's timestamp from its text.
 * @param {string} line
 */
export function split(line) {
  const [prefix = '', time = ''] = /^(\d{4}-\d\d-\d\dT\S+) /.exec(line) ?? [];
  return { time, text: line.slice(prefix.length) };
}

/**
 * The runs between two columns.
 * @param {Run[]} runs
 * @param {number} start
 */
function sliceRuns(runs, start, end = Infinity) {
  const result = [];
  let column = 0;

  for (const { text, style } of runs) {
    const part = text.slice(Math.max(0, start - column), Math.max(0, end - column));
    if (part) result.push({ text: part, style });
    column += text.length;
  }

  return result;
}

export class LogDecoder {
  /** The timestamp of the last complete line. A new connection resumes there. */
  lastTime = '';
  #skipUntil = '';
  /** The start of a timestamp or control sequence, which the next chunk completes. */
  #pending = '';
  /** @type {LogLine | null} The line that has no newline yet. */
  #line = null;
  /** @type {LogLine | null} The line during which the last connection ended. */
  #interrupted = null;
  #column = 0;
  #style = {};

  /** @param {string} source The label of the lines, if several containers are shown. */
  constructor(source = '') {
    this.source = source;
  }

  /** Prepares for a new connection, which repeats the most recent lines. */
  reconnect() {
    this.#skipUntil = this.lastTime;
    this.#interrupted = this.#line ?? this.#interrupted;
    this.#line = null;
    this.#pending = '';
  }

  /**
   * Returns the new and changed lines. A line that continues in a later chunk is returned again, as the same object.
   * @param {string} chunk
   */
  push(chunk) {
    const parts = (this.#pending + chunk).split(/(?<=\n)/);
    const changed = [];
    this.#pending = '';

    for (const part of parts) {
      if (!this.#line && /^[\dTZ:.+-]{0,40}$/.test(part)) {
        this.#pending = part;
        break;
      }

      const { time, text } = this.#line ? { time: this.#line.time, text: part } : split(part);
      const line = this.#line ?? this.#startLine(time);
      const isComplete = part.endsWith('\n');
      this.#line = isComplete ? null : line;
      if (time && time <= this.#skipUntil) continue;

      this.#decode(line, text);
      // A substring keeps its whole chunk in memory. A copy does not.
      Object.assign(line, structuredClone(line));
      if (isComplete && time) this.lastTime = time;
      changed.push(line);
    }

    return changed;
  }

  /**
   * @param {string} time
   * @returns {LogLine}
   */
  #startLine(time) {
    const line = { time, runs: [], isTruncated: false, source: this.source };
    const interrupted = this.#interrupted;
    this.#column = 0;
    if (interrupted?.time !== time || time <= this.#skipUntil) return line;

    this.#interrupted = null;
    return Object.assign(interrupted, line);
  }

  /**
   * @param {LogLine} line
   * @param {string} input
   */
  #decode(line, input) {
    let budget = WORK_PER_CHARACTER * input.length;

    for (const match of input.matchAll(TOKEN)) {
      if (budget < 0) {
        const rest = [...input.slice(match.index).matchAll(TOKEN)].map((token) => token.groups?.text ?? '');
        this.#write(line, rest.join(''));
        return;
      }
      budget -= line.runs.length;

      const { text, incomplete, parameters, command } = match.groups ?? {};

      if (text) this.#write(line, text);
      else if (command) this.#execute(line, command, parameters.split(/[;:]/).map(Number));
      else if (match[0] === '\r') this.#column = 0;
      else if (match[0] === '\b') this.#column = Math.max(0, this.#column - 1);
      else if (incomplete && incomplete.length <= MAX_SEQUENCE_LENGTH) this.#pending = incomplete;
    }
  }

  /**
   * @param {LogLine} line
   * @param {string} command The final character of a CSI sequence.
   * @param {number[]} values
   */
  #execute(line, command, values) {
    const count = Math.max(1, values[0] || 1);

    if (command === 'm') this.#style = styled(this.#style, values);
    else if (command === 'G') this.#column = Math.min(count - 1, MAX_LINE_LENGTH);
    else if (command === 'D') this.#column = Math.max(0, this.#column - count);
    else if (command === 'K') line.runs = values[0] ? [] : sliceRuns(line.runs, 0, this.#column);
  }

  /**
   * Writes at the cursor, over any earlier text.
   * @param {LogLine} line
   * @param {string} input
   */
  #write(line, input) {
    const text = input.slice(0, MAX_LINE_LENGTH - this.#column);
    line.isTruncated = text.length < input.length;
    if (!text) return;

    const end = this.#column + text.length;
    const runs = [...sliceRuns(line.runs, 0, this.#column), { text, style: this.#style }, ...sliceRuns(line.runs, end)];
    this.#column = end;

    // A line with too many styles loses its colors, but not its text.
    line.runs = runs.length > MAX_RUNS ? [{ text: runs.map((run) => run.text).join(''), style: {} }] : runs;
    line.runs = sliceRuns(line.runs, 0, MAX_LINE_LENGTH);
  }
}
