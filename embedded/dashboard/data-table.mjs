// Small tables inside cards. Lists of objects use `grid.mjs`.

import { h } from './dom.mjs';

/**
 * @param {string[]} columns
 * @param {unknown[][]} rows Text or elements. The first cell is the row's heading.
 * @param {[string, number][]} groups Headings above the columns, each with its number of columns.
 */
export function dataTable(columns, rows, groups = []) {
  const head = h('thead', {},
    groups.length > 0 && h('tr', {}, groups.map(([title, colspan]) => h(title ? 'th' : 'td', { colspan }, title))),
    h('tr', {}, columns.map((title) => h('th', { scope: 'col' }, title))));

  const body = h('tbody', {}, rows.map(([heading, ...cells]) =>
    h('tr', {}, h('th', { scope: 'row' }, heading), cells.map((cell) => h('td', {}, cell)))));

  return h('table', { class: 'data-table' }, head, body);
}
