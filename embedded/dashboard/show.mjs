// The page of one object, with tabs for overview, logs, shell, YAML and events.

import { about, podsOf, showsEvents } from './about.mjs';
import { isHidden } from './access.mjs';
import { escapeFieldValue, json, place, refusal } from './api.mjs';
import { actions } from './actions.mjs';
import { barred, forbid, h } from './dom.mjs';
import { Editor } from './editor.mjs';
import { asked, find, listPage, showPage } from './kinds.mjs';
import { table } from './list.mjs';
import { containersOf, Logs, mainContainer } from './logs.mjs';
import { Shell } from './shell.mjs';
import { Watch } from './watch.mjs';

export function showing(kind, namespace, name, wanted) {
  const state = { object: null, tab: null, pane: null, isOver: false };
  const tabs = h('nav', { class: 'tabs', role: 'tablist' });
  const buttons = h('div', { class: 'actions' });
  const trouble = h('p', { class: 'trouble', role: 'status', hidden: true });
  const content = h('div', { class: 'content' });
  const element = h('section', { class: 'page' },
    h('header', {}, h('div', {}, h('a', { class: 'up', href: isHidden(kind) ? '#/' : listPage(kind) }, kind.kind), h('h1', {}, name), namespace && h('span', { class: 'count' }, namespace)), buttons),
    tabs, trouble, content);
  const open = (id) => {
    state.pane?.stop();
    state.tab = id;
    state.pane = pane(kind, state.object, id);
    content.replaceChildren(state.pane.element);
    state.pane.update?.(state.object);
    state.pane.start?.();
    for (const tab of tabs.children) tab.setAttribute('aria-selected', String(tab.dataset.tab === id));
  };
  const first = () => {
    const offered = offer(kind, state.object);
    tabs.replaceChildren(...offered.map(([id, label, why]) => {
      const tab = h('a', { role: 'tab', 'data-tab': id, href: showPage(kind, { namespace, name }, id), onclick: (event) => barred(tab, event) }, label);
      why?.then((reason) => forbid(tab, reason));
      return tab;
    }));
    relabel(buttons, kind, state);
    open(offered.some(([id]) => id === wanted) ? wanted : 'about');
  };
  const says = (text) => {
    trouble.hidden = !text;
    trouble.textContent = text;
  };
  const take = (object) => {
    const isNew = state.object?.metadata.uid !== object.metadata.uid;
    // List items have no kind or apiVersion.
    state.object = { apiVersion: kind.group ? `${kind.group}/${kind.version}` : kind.version, kind: kind.kind, ...object };
    if (isNew) first();
    else {
      state.pane?.update?.(state.object);
      relabel(buttons, kind, state);
    }
  };
  /** Fallback for users who can get the object but cannot list or watch it. */
  const once = async (refused) => {
    const object = await json(place(kind, namespace, name)).catch(() => null);
    if (state.isOver) return;

    // A RoleBinding never allows watching its Namespace, and the usage on that page updates anyway.
    const notice = kind.plural === 'namespaces' ? '' : 'This page does not update, because you do not have permission to watch this object.';
    says(object ? notice : refused.message);
    if (object) take(object);
  };
  const watch = new Watch(place(kind, namespace), ({ rows }, error) => {
    const [row] = rows.values();
    if (error?.code === 403) return once(error);
    const gone = row ? '' : `${kind.kind} ${name} ${state.object ? 'has been deleted' : 'does not exist'}.`;
    says(error?.message ?? gone);
    return row && take(row.object);
  }, { table: false, parameters: { fieldSelector: `metadata.name=${escapeFieldValue(name)}` } });
  return { element, stop: () => { state.isOver = true; watch.stop(); state.pane?.stop(); } };
}

/** Buttons whose labels depend on the object are rebuilt when it changes. */
function relabel(buttons, kind, state) {
  const key = JSON.stringify([state.object.metadata.uid, state.object.spec?.suspend, state.object.spec?.unschedulable]);
  if (state.labels !== key) buttons.replaceChildren(...actions(kind, () => state.object));
  state.labels = key;
}

const isPods = (kind) => kind.group === '' && kind.plural === 'pods';

function offer(kind, object) {
  const { namespace = '', name } = object.metadata;
  const isPod = isPods(kind);
  const hasPods = namespace && podsOf(kind, object);
  return [
    ['about', 'Overview'],
    (isPod || hasPods) && ['logs', 'Logs', refusal('get', find('', 'pods'), namespace, isPod ? name : '', 'log')],
    isPod && ['shell', 'Shell', refusal('create', kind, namespace, name, 'exec')],
    ['yaml', 'YAML'],
    showsEvents(object.metadata) && ['events', 'Events'],
  ].filter(Boolean);
}

function pane(kind, object, tab) {
  const { namespace = '', name, uid } = object.metadata;
  switch (tab) {
    case 'logs': return new Logs(object, isPods(kind) ? null : podsOf(kind, object), asked());
    case 'yaml': return new Editor(kind, object.metadata);
    case 'events': {
      // Node events have the node's name in place of its UID.
      const fields = kind.plural === 'nodes' ? `involvedObject.kind=Node,involvedObject.name=${name}` : `involvedObject.uid=${uid}`;
      return table(find('', 'events'), namespace, { parameters: { fieldSelector: fields }, by: 'Last Seen' });
    }
    case 'shell': return shells(kind, object);
    default: return about(kind, object);
  }
}

function shells(kind, object) {
  const all = containersOf(object);
  const first = asked().get('container') ?? mainContainer(object);
  const home = h('div', { class: 'fill' });
  let shell = null;
  const open = (container) => {
    shell?.stop();
    shell = new Shell(kind, object.metadata, container);
    home.replaceChildren(shell.element);
    shell.start();
  };
  const choice = h('select', { 'aria-label': 'Container', onchange: (event) => open(event.target.value) }, all.map((one) => h('option', { value: one, selected: one === first }, one)));
  return {
    element: h('div', { class: 'fill' }, all.length > 1 && h('div', { class: 'bar' }, choice), home),
    start: () => open(all.includes(first) ? first : all[0]), stop: () => shell?.stop(),
  };
}
