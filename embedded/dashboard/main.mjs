// Startup, login, menu and routing. A page is `{ element, stop, ready? }`; only one is active at a time.

import { access, isHidden, loadAccess, namespacePrompt, offeredKinds } from './access.mjs';
import { json, session } from './api.mjs';
import { creation } from './create.mjs';
import { h, toast } from './dom.mjs';
import { finding } from './find.mjs';
import { gpus } from './gpus.mjs';
import { helmReleases } from './helm.mjs';
import { choose, help, shortcut } from './keys.mjs';
import { address, asked, discover, find, keep, kinds, listPage, MENU, parts } from './kinds.mjs';
import { listing } from './list.mjs';
import { namespaceGpus } from './namespace-gpus.mjs';
import { overview } from './overview.mjs';
import { showing } from './show.mjs';
import { TabSession } from './tab-session.mjs';
import { usagePage } from './usage-page.mjs';
import { pause, rest, Watch } from './watch.mjs';

const root = document.getElementById('root');
const WHO = { apiVersion: 'authentication.k8s.io/v1', kind: 'SelfSubjectReview' };
const state = { page: null, who: '', namespace: sessionStorage.getItem('namespace') ?? '', names: null };
const tabs = new TabSession(signOut);

/** The authenticated user, or null. A client certificate works without a token. */
async function user() {
  try {
    const { status } = await json('/apis/authentication.k8s.io/v1/selfsubjectreviews', { method: 'POST', body: WHO });
    return status.userInfo.username === 'system:anonymous' ? null : status.userInfo.username;
  } catch (error) {
    if (error.code === 401 || error.code === 403) return null;
    throw error;
  }
}

/** The user of this tab, or else that of another open tab, or null. */
async function restoreUser() {
  const name = await user();
  if (name) return name;

  // An invalid token must not be offered to other tabs.
  session.token = '';
  session.token = await tabs.requestToken();

  const shared = session.token ? await user() : null;
  if (!shared) session.token = '';
  return shared;
}

function signIn(message = '') {
  leave();
  const says = h('p', { class: 'says bad', role: 'alert' }, message);
  const token = h('input', { type: 'password', name: 'token', autocomplete: 'off', required: true, placeholder: 'Token', 'aria-label': 'Token' });
  const form = h('form', { class: 'sign-in', onsubmit: async (event) => {
    event.preventDefault();
    session.token = token.value.replace(/^Bearer\s+/i, '').replace(/\s/g, '');
    try {
      const name = await user();
      if (name) return await enter(name);
      says.textContent = 'The token is invalid or has expired.';
    } catch (error) {
      says.textContent = error.message;
    }
    session.token = '';
    return undefined;
  } }, h('h1', {}, 'rk'), h('p', {}, 'Sign in with a bearer token. To get an administrator token, run this on a server:'),
  h('pre', {}, 'sudo rk dashboard'), token, h('button', { class: 'primary' }, 'Sign in'), says);
  root.replaceChildren(form);
  token.focus();
}

function leave() {
  state.page?.stop();
  state.names?.stop();
  Object.assign(state, { page: null, names: null });
}

function signOut() {
  session.token = '';
  signIn();
  session.draft = null;
}

function signOutAllTabs() {
  tabs.signOutOtherTabs();
  signOut();
}

async function enter(name) {
  // Never show one user's draft to another user.
  if (state.who !== name) session.draft = null;
  state.who = name;
  if (!kinds().length) await discover();

  state.namespace = await loadAccess(name, asked().get('namespace') ?? state.namespace);
  if (access.isLimited) keep({ namespace: state.namespace });

  const names = h('datalist', { id: 'namespaces' });
  const home = h('input', { list: 'namespaces', id: 'namespace', placeholder: access.isLimited ? 'Namespace' : 'All namespaces', 'aria-label': 'Namespace', value: state.namespace, autocomplete: 'off', spellcheck: 'false',
    onchange: () => {
      const [what, group, plural] = parts(location.hash);
      const namespace = home.value.trim();
      // From an object's page, go to the list of its kind in the new namespace.
      const there = what === 'show' ? `${listPage({ group, plural })}?${new URLSearchParams({ namespace })}` : address({ namespace });
      if (there === location.hash) route();
      else location.hash = there;
    } });
  state.home = home;
  // A datalist only offers the entries that match the field's value.
  home.addEventListener('focus', () => home.select());
  state.menu = h('nav', { id: 'menu', 'aria-label': 'Kinds', onclick: () => document.body.classList.remove('open') });
  state.menuNamespace = null;
  state.main = h('main', {});
  root.replaceChildren(
    h('header', { class: 'top' },
      h('button', { class: 'burger', 'aria-label': 'Menu', onclick: () => document.body.classList.toggle('open') }, '☰'),
      h('a', { class: 'brand', href: '#/' }, 'rk'), home, names, h('span', { class: 'who', title: name }, name),
      session.token && h('button', { onclick: signOutAllTabs }, 'Sign out')),
    state.menu, state.main);
  state.names = isHidden({ group: '', plural: 'namespaces' }) ? null : new Watch('/api/v1/namespaces', ({ rows }) => {
    names.replaceChildren(...[...rows.values()].map(({ object }) => h('option', { value: object.metadata.name })));
  });
  route();
}

/** Rebuilds the menu if the namespace has changed, because permissions differ between namespaces. */
async function updateMenu() {
  const { menu, namespace } = state;
  if (state.menuNamespace === namespace) return;
  state.menuNamespace = namespace;

  const offered = await offeredKinds(namespace);
  if (state.menuNamespace !== namespace) return;

  menu.replaceChildren(...links(offered));
  markCurrentLink();
}

function links(offered) {
  const entry = (href, text) => h('a', { href }, text);
  const groups = MENU.map(([title, entries]) => {
    const served = entries.map(([group, plural, text]) => [find(group, plural), text]).filter(([kind]) => offered.includes(kind));
    if (title === 'Cluster') return [h('h2', {}, title), entry('#/', 'Overview'), served.map(([kind, text]) => entry(listPage(kind), text)), entry('#/usage', 'Usage'), entry('#/gpus', 'GPUs')];
    const helm = title === 'Workloads' ? [entry('#/helm', 'Helm releases')] : [];
    return served.length ? [h('h2', {}, title), served.map(([kind, text]) => entry(listPage(kind), text)), helm] : [];
  });
  return [...groups, h('h2', {}, 'More'), entry('#/kinds', 'All kinds'), entry('#/create', 'Create'),
    [['Search', choose], ['Shortcuts', help]].map(([text, run]) => h('a', { href: '#/', role: 'button', onclick: (event) => { event.preventDefault(); run(); } }, text))].flat(3);
}

/** Every kind that can be listed, custom ones too. */
function allKinds() {
  const element = h('section', { class: 'page scroll' });
  const draw = () => element.replaceChildren(h('header', {}, h('h1', {}, 'All kinds')), ...chips());
  draw();
  discover().then(draw);
  return { element, stop: () => {} };
}

function chips() {
  const listable = kinds().filter(({ verbs }) => verbs.includes('list')).sort((a, b) => a.group.localeCompare(b.group) || a.plural.localeCompare(b.plural));
  const groups = Map.groupBy ? Map.groupBy(listable, ({ group }) => group) : listable.reduce((all, kind) => all.set(kind.group, [...(all.get(kind.group) ?? []), kind]), new Map());
  return [...groups].flatMap(([group, some]) => [h('h2', {}, group || 'core'), h('p', { class: 'chips' }, some.map((kind) => h('a', { href: listPage(kind) }, kind.kind)))]);
}

function pageOf([what, group, plural, namespace, name, tab]) {
  const needsNamespace = !what || ['usage', 'gpus', 'helm'].includes(what);
  if (needsNamespace && access.isLimited && !state.namespace) return namespacePrompt();

  if (!what) return overview(state.namespace);
  if (what === 'find') return finding(state.namespace, group ?? '');
  if (what === 'usage') return usagePage(state.namespace);
  if (what === 'gpus') return access.isLimited ? namespaceGpus(state.namespace) : gpus();
  if (what === 'helm') return helmReleases(state.namespace);
  if (what === 'create') return creation(state.namespace);
  if (what === 'kinds') return allKinds();
  const kind = find(group, plural);
  if (kind && what === 'list') {
    const title = MENU.flatMap(([, entries]) => entries).find(([one, other]) => one === group && other === plural)?.[2] ?? kind.kind;
    return listing(kind, title, state.namespace);
  }
  if (kind && what === 'show' && name) return showing(kind, namespace, name, tab);
  const says = h('p', { class: 'trouble', role: 'status' }, 'There is no such page: the server may not serve this kind.');
  // The kind may have been defined after the page was loaded.
  if (group !== undefined && !kind) discover().then(() => find(group, plural) && says.isConnected && route());
  return { element: h('section', { class: 'page' }, says), stop: () => {} };
}

function route() {
  if (!state.main?.isConnected) return;
  state.page?.stop();
  const at = parts(location.hash);
  const wanted = asked();
  if (wanted.has('namespace')) {
    state.namespace = wanted.get('namespace') || access.defaultNamespace;
    state.home.value = state.namespace;
    sessionStorage.setItem('namespace', state.namespace);
  } else if (!at[0] || ['list', 'helm', 'usage'].includes(at[0])) keep({ namespace: state.namespace });
  state.page = pageOf(at);
  state.main.replaceChildren(state.page.element);
  state.page.ready?.();
  document.title = `${at[4] || at[2] || at[0] || 'Overview'} · rk`;

  updateMenu();
  markCurrentLink();
}

function markCurrentLink() {
  const at = parts(location.hash);
  const here = at[0] === 'show' ? listPage({ group: at[1], plural: at[2] }) : `#/${at[0] ? location.hash.replace(/^#\//, '').split('?')[0] : ''}`;
  for (const link of document.querySelectorAll('#menu a')) {
    if (link.getAttribute('href') === here && !link.getAttribute('role')) link.setAttribute('aria-current', 'page');
    else link.removeAttribute('aria-current');
  }
}

addEventListener('hashchange', route);
addEventListener('keydown', shortcut);
addEventListener('signed-out', () => {
  if (!state.main?.isConnected) return;
  session.token = '';
  signIn('You are signed out: the token has expired or was revoked.');
});
addEventListener('unhandledrejection', ({ reason }) => reason?.name === 'AbortError' || toast(reason?.message ?? String(reason), true));

/** Retries while the server restarts or lacks quorum, so that the user stays signed in. */
async function start() {
  for (let failures = 0; ; failures += 1) {
    try {
      // Send both requests in parallel. Without a login the second fails and is repeated afterwards.
      const [name] = await Promise.all([restoreUser(), discover().catch(() => {})]);
      return name ? await enter(name) : signIn();
    } catch (error) {
      if (error.code < 500) return signIn(error.message);
      root.replaceChildren(h('p', { class: 'trouble', role: 'status' }, `${error.message} Trying again…`));
      await rest(pause(failures, Math.random()));
    }
  }
}

start();
