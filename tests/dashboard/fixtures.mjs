// Helpers for tests that open pages.

import { seen, until } from './browser.mjs';
import { Server } from './server.mjs';

export const page = () => seen().replace(/\s+/g, ' ');

/** @param {string} text */
export const shows = (text) => until(text, () => page().includes(text));

/**
 * The elements of the fake browser that have a tag name.
 * @param {string} tag
 * @returns {(HTMLElement & { fire: (type: string) => void })[]}
 */
export function elements(tag) {
  return /** @type {any} */ (document.body).all((/** @type {{ name: string }} */ { name }) => name === tag);
}

/** @param {string} label */
export const press = (label) => elements('button').find(({ textContent }) => textContent === label)?.fire('click');

/** Starts a server, and stores its token in the tab. */
export function signedInServer() {
  const server = new Server();
  server.serve(['', 'persistentvolumeclaims', 'PersistentVolumeClaim', true]);
  server.serve(['', 'resourcequotas', 'ResourceQuota', true]);
  server.serve(['rbac.authorization.k8s.io', 'rolebindings', 'RoleBinding', true]);

  sessionStorage.removeItem('namespace');
  sessionStorage.setItem('rk-token', server.token);
  return server;
}
