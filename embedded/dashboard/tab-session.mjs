// Shares the token between the open tabs of one browser profile, without storing it persistently. A BroadcastChannel
// reaches only pages of the same origin. Pages behind the API server's proxy are sandboxed, so they have another origin.

import { session } from './api.mjs';

/** How long a new tab waits for a token before it shows the login form, in milliseconds. */
const RESPONSE_TIMEOUT = 300;

export class TabSession {
  #channel = new BroadcastChannel('rk-session');
  /** @type {(token: string) => void} */
  #onToken = () => {};

  /** @param {() => void} onSignOut Called when the user signs out in another tab that has the same token. */
  constructor(onSignOut) {
    this.#channel.onmessage = ({ data: { type, token } }) => {
      if (type === 'request' && session.token) this.#channel.postMessage({ type: 'token', token: session.token });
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
    this.#channel.postMessage({ type: 'sign-out', token: session.token });
  }
}
