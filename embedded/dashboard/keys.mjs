// Keyboard shortcuts and their help dialog.

import { ask, h, show } from './dom.mjs';
import { kinds, listPage } from './kinds.mjs';

const KEYS = [
  ['/', 'Filter the table by words, or by labels such as app=web'], ['n', 'Select the namespace'], [':', 'Go to a kind by its name or short name, or search for objects by name: ', 'deploy web'],
  ['↑ ↓  k j', 'Move between rows'], ['Enter', 'Open the row'], ['l  s  y  e', 'Open the logs, shell, YAML or events'], ['Space', 'Select the row for a bulk action'],
  ['Esc', 'Leave the field, or go back to the list'], ['c', 'Open the Create page'], ['?', 'Show this help'],
];

export const help = () => show('Keyboard shortcuts', h('dl', { class: 'keys' }, KEYS.map(([key, text, example]) => [h('dt', {}, h('kbd', {}, key)), h('dd', {}, text, example && h('code', {}, example))])));

/** The page for a query such as `deploy web`: a kubectl resource name and a filter. Any other query searches by name. */
export function destination(text) {
  const [name, ...filter] = text.trim().toLowerCase().split(/\s+/);
  const isMeant = ({ plural, kind, group, shortNames }) => [plural, kind?.toLowerCase(), `${plural}.${group}`, ...shortNames].includes(name);
  const found = kinds().filter(({ verbs }) => verbs.includes('list')).find(isMeant);
  if (!found) return `#/find/${encodeURIComponent(text.trim())}`;
  return `${listPage(found)}${filter.length ? `?${new URLSearchParams({ filter: filter.join(' ') })}` : ''}`;
}

export async function choose() {
  const names = kinds().filter(({ verbs }) => verbs.includes('list')).map(({ plural }) => h('option', { value: plural }));
  const data = await ask('Search', '', 'Search', { fields: [h('label', {}, 'Part of a name, or a kind such as deploy', h('input', { name: 'to', list: 'kinds', required: true, autocomplete: 'off', spellcheck: 'false' })), h('datalist', { id: 'kinds' }, names)] });
  if (data?.get('to').trim()) location.hash = destination(data.get('to'));
}

const TABS = { l: 'logs', s: 'shell', y: 'yaml', e: 'events' };

export function shortcut(event) {
  const isTyping = event.target.matches?.('input, textarea, select, dialog *');
  if (event.key === 'Escape' && event.target.matches?.('#filter, #namespace')) return event.target.blur();
  if (isTyping || event.defaultPrevented || event.ctrlKey || event.metaKey || event.altKey) return undefined;
  const field = { '/': 'filter', n: 'namespace' }[event.key];
  const act = { ':': choose, '?': help, c: () => { location.hash = '#/create'; }, Escape: () => document.querySelector('a.up')?.click() }[event.key];
  if (field || act) event.preventDefault();
  if (field) document.getElementById(field)?.focus();
  act?.();
  // In a table, these keys apply to the selected row.
  if (TABS[event.key]) document.querySelector(`.tabs [data-tab=${TABS[event.key]}]`)?.click();
  return undefined;
}
