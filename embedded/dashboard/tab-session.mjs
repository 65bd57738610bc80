// Shares the token between the open tabs of one browser profile, without storing it persistently. A BroadcastChannel
// reaches only pages of the same origin. Pages behind the API server's proxy are sandboxed, so they have another origin.
// They are not if the browser reaches the server through another proxy, and then no token is shared.

import { session } from './api.mjs';

/** How long a new tab waits for a token before it shows the login form, in milliseconds. */
const RESPONSE_TIMEOUT = 300;

async function isDirectConnection() {
  const response = await fetch('icon.svg', { method: 'HEAD', cache: 'no-store' }).catch(() => null);

  return Boolean(response?.ok && !response.headers.has('rk-behind-proxy'));
}

export class TabSession {
  #channel = new BroadcastChannel('rk-session');
  #isDirect = isDirectConnection();
  /** @type {(token: string) => void} */
  #onToken = () => {};

  /** @param {() => void} onSignOut Called when the user signs out in another tab that has the same token. */
  constructor(onSignOut) {
    this.#channel.onmessage = ({ data: { type, token } }) => {
      if (type === 'request' && session.token) this.#sendToken('token');
      else if (type === 'token') this.#onToken(token);
      else if (type === 'sign-out' && token === session.token) onSignOut();
    };
  }

  /** @returns {Promise<string>} The token of another tab; empty if no tab responds. */
  requestToken() {
    return new Promise((resolve) => {
      this.#onToken = resolve;
      this.#channel.postMessage({ type: 'request' });
      setTimeout(() => resolve(''), RESPONSE_TIMEOUT);
    });
  }

  /** Without this, a reload after signing out would get the token back from another tab. */
  signOutOtherTabs() {
    this.#sendToken('sign-out');
  }

  /** @param {string} type */
  async #sendToken(type) {
    const { token } = session;
    if (await this.#isDirect) this.#channel.postMessage({ type, token });
  }
}
