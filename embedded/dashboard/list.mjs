// The list page of a kind.

import { place, refusal } from './api.mjs';
import { together } from './actions.mjs';
import { barred, forbid, h } from './dom.mjs';
import { Grid } from './grid.mjs';
import { asked, keep, kinds, showPage } from './kinds.mjs';
import { isCustom, withStatusColumn } from './status.mjs';
import { Usage } from './usage.mjs';
import { Watch } from './watch.mjs';

/** The link of a row. An Event links to its involved object, which the table shows as `pod/web`. */
function target(kind, { metadata }, { cells }) {
  const about = kind.plural === 'events' && cells.map((cell) => /^([a-z]+)\/(\S+)$/.exec(cell)).find(Boolean);
  const found = about && kinds().find((one) => one.kind.toLowerCase() === about[1]);
  return found ? showPage(found, { namespace: found.namespaced ? metadata.namespace : '', name: about[2] }) : showPage(kind, metadata);
}

/** Watches the objects of a kind and shows them in a table. Without `failed`, the table itself shows an error. */
export function table(kind, namespace, { parameters = {}, failed, heard = () => {}, ...view } = {}) {
  const grid = new Grid({ link: (object, row) => target(kind, object, row), namespaced: kind.namespaced && !namespace, ...view });
  let known = null;
  const isMeasured = kind.group === '' && ['pods', 'nodes'].includes(kind.plural);
  // On the page of a node, all pods have the same node.
  const showsNode = kind.group === '' && kind.plural === 'pods' && !parameters.fieldSelector?.startsWith('spec.nodeName=');
  const usage = isMeasured && new Usage(kind, namespace, () => known && draw());
  const draw = () => {
    let [columns, rows] = [known.columns, [...known.rows.values()]];
    if (showsNode) columns = columns.map((column) => (column.name === 'Node' ? { ...column, priority: 0 } : column));
    if (usage) [columns, rows] = [usage.columns(columns), usage.rows(rows)];
    if (isCustom(kind)) ({ columns, rows } = withStatusColumn(kind, columns, rows));
    grid.show(columns, rows, known.more);
  };
  const watch = new Watch(place(kind, namespace), (state, error) => {
    failed?.(error);
    if (state.columns.length) {
      known = state;
      draw();
    } else if (error) grid.says(failed ? '' : error.message);
    if (!error) heard(state.columns, [...state.rows.values()]);
  }, { parameters: { ...parameters, includeObject: isCustom(kind) && 'Object' } });
  return { element: grid.element, grid, stop: () => { watch.stop(); grid.stop(); if (usage) usage.stop(); } };
}

export function listing(kind, title, namespace) {
  const count = h('span', { class: 'count' });
  const trouble = h('p', { class: 'trouble', role: 'status', hidden: true });
  const isEvents = kind.plural === 'events';
  const view = asked();
  const sort = view.get('sort') ?? (isEvents ? 'Last Seen' : '');
  const choosing = h('div', { class: 'bar', hidden: true, role: 'group', 'aria-label': 'Selection' });
  const says = h('span', { role: 'status' });
  const shown = table(kind, kind.namespaced ? namespace : '', {
    by: sort.replace(/^-/, ''), down: sort.startsWith('-'), filter: view.get('filter') ?? '',
    sorted: (column, down) => keep({ sort: column ? `${down ? '-' : ''}${column}` : null }),
    marked: (some) => {
      says.textContent = `${some} selected`;
      choosing.hidden = !shown.grid.isChoosing;
      pick.setAttribute('aria-pressed', String(!choosing.hidden));
    },
    changed: (some, all, more) => { count.textContent = `${some === all ? '' : `${some} of `}${all}${more ? '+' : ''}`; },
    failed: (error) => {
      trouble.hidden = !error;
      trouble.textContent = error ? explain(error, kind, namespace) : '';
    },
  });
  const pick = h('button', { 'aria-pressed': 'false', onclick: () => shown.grid.choose(!shown.grid.isChoosing) }, 'Select');
  choosing.append(says, h('button', { onclick: () => shown.grid.markAll() }, 'All'),
    ...together(kind, namespace, () => shown.grid.chosen, () => shown.grid.choose(false)));
  const create = h('a', { class: 'button', href: '#/create', onclick: (event) => barred(create, event) }, 'Create');
  refusal('create', kind, namespace).then((why) => forbid(create, why));
  const element = h('section', { class: 'page' },
    h('header', {}, h('h1', {}, title, ' ', count),
      h('input', { type: 'search', id: 'filter', placeholder: 'Filter  /', 'aria-label': 'Filter', value: view.get('filter') ?? '', oninput: (event) => shown.grid.filter(event.target.value),
        // Browsers rate-limit URL changes, so do not update the URL on every key press.
        onchange: (event) => keep({ filter: event.target.value || null }),
        onkeydown: (event) => ['ArrowDown', 'Enter'].includes(event.key) && shown.grid.body.focus() }),
      !isEvents && [pick, create]),
    choosing, trouble, shown.element);
  return { element, stop: shown.stop, ready: () => shown.grid.body.focus({ preventScroll: true }) };
}

/** Shows a hint to users who only have access to single namespaces. */
export function explain(error, kind, namespace) {
  if (error.code === 403 && kind.namespaced && !namespace) return `${error.message}. Type the name of a namespace at the top to list its objects.`;
  return error.code < 500 ? error.message : `${error.message} Trying again…`;
}
