// A virtualized table: only visible rows have elements. An element is reused while its object stays visible, so an
// update never removes a link during a click.

import { clock } from './api.mjs';
import { h } from './dom.mjs';
import { arrange, cellText, tone } from './text.mjs';

const SPARE = 6;
/** Keyboard shortcuts for the tabs of the selected row. */
const TABS = { l: 'logs', s: 'shell', y: 'yaml', e: 'events' };
const keyOf = ({ object }) => object?.metadata?.uid ?? `${object?.metadata?.namespace}/${object?.metadata?.name}`;
/** Columns that are coloured by status. */
const STATE = /^(Status|Type|Phase|Reason|State)$/;
/** Must match the style sheet. */
const rowHeight = () => (matchMedia('(max-width: 720px)').matches ? 58 : 36);

export class Grid {
  #rows = [];
  #columns = [];
  #shown = [];
  #elements = new Map();
  #view = { filter: '', by: -1, down: false, namespaced: false };
  #selected = 0;
  #marks = new Set();
  #head = h('div', { class: 'row head', role: 'row' });
  #space = h('div', { class: 'space', role: 'rowgroup' });
  #empty = h('p', { class: 'empty' }, 'Loading…');

  /** `link(object)` is where a row leads; `changed(shown, all, more)` hears how many rows there are, and whether more will come;
      `sorted(column, down)` what somebody has chosen; `marked(count)` how many rows are marked, which can be
      done where it is given. `hasTabs` is false if the links do not lead to the page of an object. */
  constructor({ link, namespaced = false, by = '', down = false, filter = '', changed = () => {}, sorted = () => {}, marked, hasTabs = true }) {
    Object.assign(this, { link, changed, sorted, marked, hasTabs });
    this.wanted = { by, down };
    Object.assign(this.#view, { namespaced, filter });
    this.#space.append(this.#empty);
    this.body = h('div', { class: 'body', tabindex: 0, role: 'presentation', onscroll: () => this.#draw(), onkeydown: (event) => this.#key(event), onclick: (event) => this.#click(event) }, this.#space);
    this.element = h('div', { class: 'grid', role: 'grid', 'aria-multiselectable': marked && 'true' }, this.#head, this.body);
    this.observer = new ResizeObserver(() => this.#draw());
    this.observer.observe(this.body);
    // Ages advance locally, without requests.
    this.clock = setInterval(() => document.hidden || this.#draw(), 5000);
  }

  stop() {
    clearInterval(this.clock);
    this.observer.disconnect();
  }

  filter(text) {
    this.#view.filter = text;
    this.body.scrollTop = 0;
    this.#selected = 0;
    this.#arrange();
  }

  /** In selection mode, a click selects the row. */
  choose(isOn) {
    this.isChoosing = isOn;
    this.#mark(new Set());
  }

  /** Selects all filtered rows, or none if they are already selected. */
  markAll() {
    const all = this.#shown.map(keyOf);
    this.#mark(new Set(all.every((key) => this.#marks.has(key)) ? [] : all));
  }

  get chosen() {
    return this.#rows.filter((row) => this.#marks.has(keyOf(row))).map(({ object }) => object);
  }

  #mark(marks) {
    this.#marks = marks;
    this.isChoosing ||= marks.size > 0;
    this.element.classList.toggle('choosing', this.isChoosing);
    this.marked(marks.size);
    this.#draw();
  }

  #toggle(key) {
    const marks = new Set(this.#marks);
    if (!marks.delete(key)) marks.add(key);
    this.#mark(marks);
  }

  #click(event) {
    const row = this.isChoosing && event.target.closest('.row');
    if (!row) return;
    event.preventDefault();
    for (const [key, element] of this.#elements) if (element === row) this.#toggle(key);
  }

  /** The placeholder for an empty table. */
  says(text) {
    this.#empty.textContent = text;
  }

  /** Uses the server's column definitions, without the low-priority ones. A row's `tones` set colours by column name. */
  show(columns, rows, more = false) {
    this.more = more;
    const names = columns.map(({ name }) => name).join();
    this.#rows = rows;
    if (names !== this.names) {
      this.names = names;
      const seen = columns.map((column, index) => ({ ...column, index })).filter(({ priority }) => !priority);
      this.all = columns;
      this.#columns = this.#view.namespaced ? [seen[0], { name: 'Namespace', home: true }, ...seen.slice(1)] : seen;
      if (this.wanted.by) Object.assign(this.#view, { by: columns.findIndex(({ name }) => name === this.wanted.by), down: this.wanted.down });
    }
    this.#measure();
    this.#arrange();
  }

  #text(column, row, now) {
    if (column?.home) return row.object?.metadata?.namespace ?? '';
    return cellText(column, row.cells[column.index], row, now);
  }

  /** Computes column widths from the first rows. */
  #measure() {
    const now = clock();
    let least = 0;
    const widths = this.#columns.map((column, place) => {
      const longest = this.#rows.slice(0, 100).reduce((most, row) => Math.max(most, this.#text(column, row, now).length), column.name.length + 2);
      const wide = Math.min(longest + (STATE.test(column.name) ? 5 : 3), place === 0 ? 60 : 44);
      const narrow = Math.min(wide, place === 0 ? 32 : 15);
      least += narrow;
      return `minmax(${narrow}ch, ${wide}fr)`;
    });
    const value = widths.join(' ');
    if (value === this.widths) return;
    this.widths = value;
    this.element.style.setProperty('--columns', value);
    this.element.style.setProperty('--least', `${least}ch`);
    this.#heads();
  }

  #heads() {
    const { by, down } = this.#view;
    this.#head.replaceChildren(...this.#columns.map((column) => {
      const sorted = by >= 0 && column.index === by;
      return h('button', {
        role: 'columnheader', title: column.description ?? '', 'aria-sort': sorted ? (down ? 'descending' : 'ascending') : 'none',
        onclick: () => {
          Object.assign(this.#view, column.home ? { by: -1, down: false } : { by: column.index, down: sorted && !down });
          // Columns that are added later do not change this.
          this.wanted = { by: column.home ? '' : column.name, down: this.#view.down };
          this.sorted(this.wanted.by, this.wanted.down);
          this.#heads();
          this.#arrange();
        },
      }, column.name, sorted && (down ? ' ↓' : ' ↑'));
    }));
  }

  #arrange() {
    this.#shown = arrange(this.#rows, this.all, this.#view, clock());
    // Deselect rows that were deleted or that the filter hides.
    if (this.#marks.size) {
      const there = new Set(this.#shown.map(keyOf));
      const left = [...this.#marks].filter((key) => there.has(key));
      if (left.length < this.#marks.size) this.#mark(new Set(left));
    }
    this.changed(this.#shown.length, this.#rows.length, this.more);
    this.#empty.textContent = this.#rows.length ? 'Nothing matches the filter.' : 'There is nothing here yet.';
    this.#draw();
  }

  #draw() {
    if (!this.all) return;
    const height = rowHeight();
    const { scrollTop, clientHeight } = this.body;
    const from = Math.max(0, Math.floor(scrollTop / height) - SPARE);
    const to = Math.min(this.#shown.length, Math.ceil((scrollTop + clientHeight) / height) + SPARE);
    const now = clock();
    const kept = new Set();
    for (let index = from; index < to; index += 1) {
      const row = this.#shown[index];
      const key = keyOf(row);
      kept.add(key);
      let element = this.#elements.get(key);
      if (element?.childElementCount !== this.#columns.length) {
        element?.remove();
        element = h('a', { class: 'row', role: 'row', tabindex: -1 }, this.#columns.map(({ name }) => h('span', { role: 'gridcell', 'data-column': name })));
        this.#elements.set(key, element);
        this.#space.append(element);
      }
      this.#fill(element, row, now);
      element.style.transform = `translateY(${index * height}px)`;
      element.classList.toggle('selected', index === this.#selected);
      element.classList.toggle('marked', this.#marks.has(key));
      if (this.marked) element.setAttribute('aria-selected', this.#marks.has(key));
    }
    for (const [key, element] of this.#elements) {
      if (kept.has(key)) continue;
      element.remove();
      this.#elements.delete(key);
    }
    this.#space.style.height = `${Math.max(this.#shown.length * height, 1)}px`;
    this.#empty.hidden = this.#shown.length > 0;
    this.element.setAttribute('aria-rowcount', this.#shown.length);
  }

  #fill(element, row, now) {
    const link = this.link(row.object, row);
    if (element.getAttribute('href') !== link) element.setAttribute('href', link);
    this.#columns.forEach((column, place) => {
      const cell = element.children[place];
      const text = this.#text(column, row, now);
      const className = STATE.test(column.name) ? `state ${row.tones?.[column.name] ?? tone(text)}` : text === '<none>' ? 'none' : '';
      if (cell.className !== className) cell.className = className;
      if (cell.textContent === text) return;
      cell.textContent = text;
      cell.title = text.length > 12 ? text : '';
    });
  }

  #key(event) {
    const page = Math.floor(this.body.clientHeight / rowHeight()) - 1;
    const steps = { ArrowDown: 1, j: 1, ArrowUp: -1, k: -1, PageDown: page, PageUp: -page, Home: -Infinity, End: Infinity };
    if (event.ctrlKey || event.metaKey || event.altKey) return;
    const row = this.#shown[this.#selected];
    if (row && event.target === this.body && (event.key === 'Enter' || (this.hasTabs && TABS[event.key]))) {
      event.preventDefault();
      location.hash = `${this.link(row.object, row)}${TABS[event.key] ? `/${TABS[event.key]}` : ''}`;
      return;
    }
    if (row && event.key === ' ' && this.marked) {
      event.preventDefault();
      this.#toggle(keyOf(row));
      return;
    }
    const step = steps[event.key];
    if (!step) return;
    event.preventDefault();
    this.#selected = Math.max(0, Math.min(this.#shown.length - 1, this.#selected + step));
    const height = rowHeight();
    const top = this.#selected * height;
    if (top < this.body.scrollTop) this.body.scrollTop = top;
    else if (top + height > this.body.scrollTop + this.body.clientHeight) this.body.scrollTop = top + height - this.body.clientHeight;
    this.#draw();
  }
}
