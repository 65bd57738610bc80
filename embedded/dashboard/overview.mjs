// The overview page: the health of nodes and workloads, resource totals, upgrades, backups and recent warnings.

import { access, isHidden } from './access.mjs';
import { attention } from './attention.mjs';
import { h } from './dom.mjs';
import { find, listPage } from './kinds.mjs';
import { explain, table } from './list.mjs';
import { backupCard, replicationCard, upgradeCard } from './maintenance.mjs';
import { place, json } from './api.mjs';
import { tone } from './text.mjs';
import { totals } from './totals.mjs';
import { unboundPvcCard } from './unbound-pvcs.mjs';
import { Watch } from './watch.mjs';

/** Counts healthy, pending and failing rows by their status column. */
export function census(columns, rows) {
  const at = columns.findIndex(({ name }) => name === 'Status');
  const found = { good: 0, wait: 0, bad: 0 };
  for (const { cells } of rows) found[tone(String(cells[at])) || 'wait'] += 1;
  return found;
}

/** A workload is healthy when all desired replicas are ready: `3/3`. */
export function readiness(columns, rows) {
  const at = columns.findIndex(({ name }) => name === 'Ready');
  const found = { good: 0, wait: 0, bad: 0 };
  for (const { cells } of rows) {
    const [ready, wanted] = String(cells[at]).split('/');
    found[ready === wanted ? 'good' : 'wait'] += 1;
  }
  return found;
}

export function overview(namespace) {
  const resources = totals(namespace);
  const cards = [
    access.showsUpgrades && upgradeCard(),
    access.showsBackups && backupCard(),
    !isHidden({ group: '', plural: 'persistentvolumes' }) && replicationCard(),
  ].filter(Boolean);
  const stops = [resources, ...cards].map(({ stop }) => stop);
  const tile = (kind, title, count, heard = () => {}) => {
    if (!kind || isHidden(kind)) return null;
    const number = h('strong', {}, '…');
    const detail = h('span', {}, '');
    const bar = h('div', { class: 'share' });
    // The totals need whole nodes and pods.
    const isSummed = ['nodes', 'pods'].includes(kind.plural);
    const watch = new Watch(place(kind, kind.namespaced ? namespace : ''), ({ columns, rows, more }, error) => {
      if (isSummed) resources.update({ [kind.plural]: error || more ? { error } : { items: [...rows.values()].map(({ object }) => object) } });
      if (error) {
        number.textContent = '–';
        bar.replaceChildren();
        detail.textContent = error.code === 403 ? 'You do not have permission to list these.' : error.message;
        return;
      }
      const found = count(columns, [...rows.values()]);
      heard(columns, [...rows.values()]);
      number.textContent = `${rows.size}${more ? '+' : ''}`;
      detail.textContent = [[found.bad, 'failing'], [found.wait, 'not ready']].filter(([some]) => some).map((pair) => pair.join(' ')).join(', ') || (rows.size ? 'all healthy' : 'none yet');
      bar.replaceChildren(...Object.entries(found).filter(([, some]) => some).map(([name, some]) => {
        const part = h('i', { class: name });
        part.style.flexGrow = some;
        return part;
      }));
    }, { parameters: { includeObject: isSummed && 'Object' } });
    stops.push(() => watch.stop());
    return h('a', { class: 'tile', href: listPage(kind) }, h('span', {}, title), number, detail, bar);
  };
  const needs = attention();
  const unboundPvcs = unboundPvcCard(namespace);
  stops.push(needs.stop, unboundPvcs.stop);

  const version = h('span', { class: 'count' });
  json('/version').then(({ gitVersion }) => { version.textContent = gitVersion; }, () => {});
  const kind = find('', 'events');
  const trouble = h('p', { class: 'trouble', role: 'status', hidden: true });
  const events = kind && table(kind, namespace, { parameters: { fieldSelector: 'type=Warning' }, by: 'Last Seen', failed: (error) => {
    trouble.hidden = !error;
    trouble.textContent = error ? explain(error, kind, namespace) : '';
    events.element.hidden = error?.code === 403;
  } });
  if (events) stops.push(events.stop);
  const element = h('section', { class: 'page' }, h('header', {}, h('h1', {}, 'Overview ', version), h('a', { class: 'button', href: '#/create' }, 'Create')),
    h('div', { class: 'tiles' }, tile(find('', 'nodes'), 'Nodes', census), tile(find('', 'pods'), 'Pods', census, needs.show),
      tile(find('apps', 'deployments'), 'Deployments', readiness), tile(find('apps', 'statefulsets'), 'StatefulSets', readiness)),
    h('div', { class: 'summaries' }, resources.elements, cards.map((card) => card.element)),
    needs.element, unboundPvcs.element, h('h2', {}, 'Warnings'), trouble, events?.element);
  return { element, stop: () => stops.forEach((stop) => stop()) };
}
