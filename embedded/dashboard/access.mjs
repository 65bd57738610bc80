// Adapts the dashboard to a user who is limited to namespaces, which means that the user cannot list the pods of the
// whole cluster. This only decides what is shown. The API server authorizes every request.

import { refusal } from './api.mjs';
import { h } from './dom.mjs';
import { menuKinds } from './kinds.mjs';

/** @import { Resource } from './types.mjs' */

const PODS = { group: '', plural: 'pods' };
/** `rk user add NAME` creates the ServiceAccount NAME here, with access to the namespace NAME. */
const USERS_NAMESPACE = 'rk-users';

export const access = {
  isLimited: false,
  /** The namespace that a limited user sees in place of all namespaces. It is empty if none is known. */
  defaultNamespace: '',
  showsUpgrades: true,
  showsBackups: true,
};

/** @type {Set<string>} The cluster-scoped kinds of the menu that a limited user cannot list. */
let hiddenKinds = new Set();

/** @param {Resource} resource */
const kindKey = ({ group, plural }) => `${group}/${plural}`;

/** @param {Resource} resource */
const mayList = async (resource, namespace = '', name = '') => !await refusal('list', resource, namespace, name);

/** @param {Resource} resource */
export const isHidden = (resource) => hiddenKinds.has(kindKey(resource));

/**
 * The kinds of the menu and the search. For a limited user, these are only the kinds that the user can list.
 * @param {string} namespace
 */
export async function offeredKinds(namespace) {
  const kinds = menuKinds().filter((kind) => !isHidden(kind));
  if (!access.isLimited || !namespace) return kinds;

  const allowed = await Promise.all(kinds.map((kind) => !kind.namespaced || mayList(kind, namespace)));
  return kinds.filter((_, index) => allowed[index]);
}

/**
 * The API cannot list the namespaces that a user has access to, so the user name is the only hint.
 * @param {string} username
 */
export function likelyNamespaces(username) {
  const [, namespace, name] = /^system:serviceaccount:([^:]+):(.+)$/.exec(username) ?? [];
  if (namespace) return namespace === USERS_NAMESPACE ? [name] : [namespace, name];

  // An OIDC user name can have an issuer prefix and an email domain.
  return [username.replace(/^.*[:#]/, '').replace(/@.*/, '').toLowerCase().replace(/[^a-z0-9]+/g, '-')];
}

/**
 * The first namespace in which the user can list pods; empty if there is none.
 * @param {string[]} namespaces
 */
async function firstAccessible(namespaces) {
  const allowed = await Promise.all(namespaces.map((namespace) => mayList(PODS, namespace)));
  return namespaces.find((_, index) => allowed[index]) ?? '';
}

async function deniedClusterKinds() {
  const kinds = menuKinds().filter((kind) => !kind.namespaced);
  const allowed = await Promise.all(kinds.map((kind) => mayList(kind)));

  return kinds.filter((_, index) => !allowed[index]);
}

/**
 * Reviews the access of a user who has just signed in, and returns the namespace to show.
 * @param {string} username
 * @param {string} selected The namespace from the URL, or from this tab's previous user.
 */
export async function loadAccess(username, selected) {
  if (await mayList(PODS)) {
    Object.assign(access, { isLimited: false, defaultNamespace: '', showsUpgrades: true, showsBackups: true });
    hiddenKinds = new Set();
    return selected;
  }

  const [defaultNamespace, showsUpgrades, showsBackups, denied] = await Promise.all([
    firstAccessible([selected, ...likelyNamespaces(username), 'default']),
    mayList({ group: 'rk.io', plural: 'upgradeplans' }, '', 'cluster'),
    mayList({ group: '', plural: 'configmaps' }, 'kube-system', 'rk-backup-status'),
    deniedClusterKinds(),
  ]);

  Object.assign(access, { isLimited: true, defaultNamespace, showsUpgrades, showsBackups });
  hiddenKinds = new Set(denied.map(kindKey));
  return defaultNamespace || selected;
}

/** The page for a limited user whose namespace is not known. */
export function namespacePrompt() {
  const element = h('section', { class: 'page' },
    h('header', {}, h('h1', {}, 'Select a namespace')),
    h('p', {}, 'Your access is limited to certain namespaces. Type the name of your namespace in the field at the top, and press Enter.'));

  return { element, stop: () => {}, ready: () => document.getElementById('namespace')?.focus() };
}
