// A browser, as far as the dashboard needs one: elements, an address, storage, and a clock that goes when a test lets it. Importing it
// makes it the place where the pages run.

import { setMaxListeners } from 'node:events';

// Each watch adds listeners to the page, and browsers have no limit.
setMaxListeners(0);

const BOOLEANS = ['checked', 'disabled', 'hidden', 'selected'];
const TEXTS = { className: 'class', id: 'id', max: 'max', title: 'title' };

class Element {
  #attributes = new Map();
  #listeners = new Map();
  #value = '';
  parent = null;
  childNodes = [];
  scrollTop = 0;
  clientHeight = 400;
  scrollHeight = 400;
  style = { setProperty(name, value) { this[name] = value; } };
  dataset = new Proxy({}, {
    get: (_, name) => this.getAttribute(`data-${String(name)}`) ?? undefined,
    set: (_, name, value) => { this.setAttribute(`data-${name}`, value); return true; },
  });

  classList = {
    contains: (name) => this.className.split(' ').includes(name),
    toggle: (name, on = !this.classList.contains(name)) => {
      const others = this.className.split(' ').filter((one) => one && one !== name);
      this.className = (on ? [...others, name] : others).join(' ');
    },
    add: (name) => this.classList.toggle(name, true),
    remove: (name) => this.classList.toggle(name, false),
  };

  constructor(name) { this.name = name; }

  getAttribute(name) { return this.#attributes.get(name) ?? null; }
  setAttribute(name, value) { this.#attributes.set(name, String(value)); }
  removeAttribute(name) { this.#attributes.delete(name); }

  get value() {
    if (this.name === 'select') return (this.children.find(({ selected }) => selected) ?? this.children[0])?.value ?? '';
    return this.#value;
  }

  set value(value) { this.#value = String(value); }

  get children() { return this.childNodes.filter((child) => child instanceof Element); }
  get childElementCount() { return this.children.length; }
  get firstChild() { return this.childNodes[0] ?? null; }
  get lastChild() { return this.childNodes.at(-1) ?? null; }
  get textContent() { return this.childNodes.map((child) => (typeof child === 'string' ? child : child.textContent)).join(''); }
  set textContent(text) { this.replaceChildren(...[text].filter(Boolean)); }
  get isConnected() { return this === document.body || Boolean(this.parent?.isConnected); }

  append(...nodes) {
    for (const node of nodes) {
      if (node instanceof Element) {
        node.remove();
        node.parent = this;
      }
      this.childNodes.push(node instanceof Element ? node : String(node));
    }
  }

  remove() {
    if (this.parent) this.parent.childNodes = this.parent.childNodes.filter((child) => child !== this);
    this.parent = null;
  }

  replaceChildren(...nodes) {
    for (const child of this.children) child.remove();
    this.childNodes = [];
    this.append(...nodes);
  }

  /** All below it, in their order. */
  all(wanted = () => true) { return this.children.flatMap((child) => [...(wanted(child) ? [child] : []), ...child.all(wanted)]); }
  matches(selector) { return selector.startsWith('.') ? this.classList.contains(selector.slice(1)) : selector === this.name; }
  closest(selector) { return this.matches(selector) ? this : this.parent?.closest(selector) ?? null; }
  getBoundingClientRect() { return { left: 0, top: 0, width: 100, height: 20 }; }
  addEventListener(type, listener) { this.#listeners.set(type, [...(this.#listeners.get(type) ?? []), listener]); }
  focus() {}
  showModal() {}
  /** A dialog's, with what was chosen. */
  close(returnValue = '') {
    this.returnValue = returnValue;
    this.fire('close');
  }
  blur() {}

  /** What a person does to it: those above hear of it, too. */
  fire(type, more = {}) {
    const event = { type, target: this, preventDefault() {}, ...more };
    for (let at = this; at; at = at.parent) for (const listener of at.#listeners.get(type) ?? []) listener(event);
  }
}

for (const name of BOOLEANS) {
  Object.defineProperty(Element.prototype, name, {
    get() { return this.getAttribute(name) !== null; },
    set(on) { if (on) this.setAttribute(name, ''); else this.removeAttribute(name); },
  });
}
for (const [name, attribute] of Object.entries(TEXTS)) {
  Object.defineProperty(Element.prototype, name, {
    get() { return this.getAttribute(attribute) ?? ''; },
    set(value) { this.setAttribute(attribute, value); },
  });
}

const body = new Element('body');
let page = new EventTarget();
const timers = new Map();
let [now, last] = [Date.now(), 0];

const begin = (run, milliseconds = 0, every = 0, given = []) => {
  last += 1;
  timers.set(last, { at: now + milliseconds, every, run: () => run(...given) });
  return last;
};
const end = (timer) => timers.delete(timer);
const storage = new Map();

let hash = '';

const channels = new Set();

/** A test plays another tab by opening its own channel. */
class BroadcastChannel {
  constructor(name) {
    this.name = name;
    channels.add(this);
  }

  postMessage(data) {
    begin(() => {
      for (const channel of channels) {
        if (channel !== this && channel.name === this.name) channel.onmessage?.({ data });
      }
    });
  }
}

const here = {
  BroadcastChannel,
  document: {
    body, hidden: false, title: '', createElement: (name) => new Element(name),
    getElementById: (id) => body.all((one) => one.id === id)[0] ?? null,
    querySelectorAll: (path) => document.getElementById(path.split(' ')[0].slice(1))?.all(({ name }) => name === path.split(' ')[1]) ?? [],
  },
  location: {
    host: 'server:6443',
    get hash() { return hash; },
    set hash(there) {
      const isNew = there !== hash;
      hash = there;
      if (isNew) begin(() => dispatchEvent(new Event('hashchange')));
    },
  },
  history: { replaceState(_, title, there) { hash = there; } },
  sessionStorage: {
    getItem: (key) => storage.get(key) ?? null, setItem: (key, value) => storage.set(key, String(value)), removeItem: (key) => storage.delete(key),
  },
  addEventListener: (...given) => page.addEventListener(...given),
  removeEventListener: (...given) => page.removeEventListener(...given),
  dispatchEvent: (event) => page.dispatchEvent(event),
  FormData: class {},
  matchMedia: () => ({ matches: false }),
  ResizeObserver: class { observe() {} disconnect() {} },
  requestAnimationFrame: (run) => begin(run, 16),
  cancelAnimationFrame: end,
  setTimeout: (run, milliseconds, ...given) => begin(run, milliseconds, 0, given),
  clearTimeout: end,
  setInterval: (run, milliseconds, ...given) => begin(run, milliseconds, milliseconds, given),
  clearInterval: end,
};
for (const [name, value] of Object.entries(here)) Object.defineProperty(globalThis, name, { value, configurable: true, writable: true });
Date.now = () => now;

const turn = () => new Promise((done) => { setImmediate(done); });

/** Lets time go by, step by step, so that what is due happens and is answered. */
export async function pass(milliseconds) {
  for (const until = now + milliseconds; now < until;) {
    now = Math.min(until, now + 50);
    for (const [key, timer] of [...timers]) {
      if (timer.at > now || !timers.has(key)) continue;
      if (timer.every) timer.at += timer.every;
      else timers.delete(key);
      timer.run();
    }
    await turn();
  }
}

/** Waits for a condition, for ten minutes of the page's time at most. */
export async function until(what, holds) {
  for (let step = 0; step < 12_000; step += 1) {
    if (holds()) return;
    await pass(50);
  }
  throw new Error(`${what} does not come about; the page says: ${body.textContent}`);
}

/** Opens the pages anew, as a browser does that loads them: what ran before is gone. */
export async function open(there = '') {
  timers.clear();
  channels.clear();
  page = new EventTarget();
  body.replaceChildren(...['root', 'toasts'].map((id) => Object.assign(new Element('div'), { id })));
  hash = there;
  last += 1;
  await import(`../../embedded/dashboard/main.mjs?${last}`);
}

export function go(there) {
  location.hash = there;
}

/** What a person reads: nothing of what is hidden. */
export function seen(element = body) {
  if (element.hidden) return '';
  return element.childNodes.map((child) => (typeof child === 'string' ? child : seen(child))).join(' ');
}
