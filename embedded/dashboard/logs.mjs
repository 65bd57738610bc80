// Follows the logs of a container, a pod or a workload. Lines are requested with timestamps, so that a stream resumes
// after a lost connection.

import { place, query, send } from './api.mjs';
import { h, toast } from './dom.mjs';
import { find } from './kinds.mjs';
import { LogDecoder } from './log-decoder.mjs';
import { LogView } from './log-view.mjs';
import { pause, rest, Watch } from './watch.mjs';

/** Number of initial lines, for all containers together. */
const FIRST = 1000;
/** Maximum number of containers that are followed at once. */
const STREAMS = 30;
/** For this many milliseconds, the initial lines of several containers are sorted by time. Later lines are appended. */
const SETTLING = 5000;
export const ALL = '*';

export const containersOf = ({ spec }) => [...spec.containers, ...(spec.initContainers ?? []), ...(spec.ephemeralContainers ?? [])].map(({ name }) => name);

/** The default container, chosen as kubectl does. */
export const mainContainer = (pod) => {
  const named = pod.metadata.annotations?.['kubectl.kubernetes.io/default-container'];
  return containersOf(pod).includes(named) ? named : pod.spec.containers[0].name;
};

/** The suffix of a pod's name, if it is enough to identify the pod. */
const short = (name) => /-([a-z0-9]{5,})$/.exec(name)?.[1] ?? name;

/** Follows one container's log across lost connections and container restarts. */
class Stream {
  #abort = new AbortController();
  #decoder;
  #id = '';
  ended = false;
  says = '';

  /** `add(lines)` receives new and changed lines. `tell()` is called when `says` or `ended` changes. */
  constructor(pod, container, { previous, first, source, add, tell }) {
    this.#decoder = new LogDecoder(source);
    Object.assign(this, { pod, container, previous, first, add, tell });
    this.path = place(find('', 'pods'), pod.metadata.namespace, pod.metadata.name, 'log');
    this.#run();
  }

  stop() {
    this.#abort.abort();
  }

  /** Called when the pod changes. A restarted container has a new log. */
  update(pod) {
    this.pod = pod;
    const { containerID } = this.#status();
    if (this.ended && !this.previous && containerID && containerID !== this.#id) this.#run();
  }

  /** The container's status. */
  #status() {
    const { containerStatuses = [], initContainerStatuses = [], ephemeralContainerStatuses = [] } = this.pod.status ?? {};
    return [...containerStatuses, ...initContainerStatuses, ...ephemeralContainerStatuses].find(({ name }) => name === this.container) ?? {};
  }

  #say(text, ended = false) {
    if (this.#abort.signal.aborted) return;
    Object.assign(this, { says: text, ended });
    this.tell();
    if (ended) this.update(this.pod);
  }

  async #run() {
    const { signal } = this.#abort;
    this.ended = false;
    for (let failures = 0; !signal.aborted; failures += 1) {
      this.#id = this.#status().containerID;
      const began = Date.now();
      try {
        this.#say('');
        await this.#follow(signal);
        // A server that shuts down also ends its log streams.
        const { containerID, state } = this.#status();
        if (!state?.running || containerID !== this.#id || this.previous) return this.#say('', true);
      } catch (error) {
        if (signal.aborted || error.code < 500) return this.#say(error.message, true);
        this.#say(`${error.message} Trying again…`);
      }
      if (Date.now() - began > 5000) failures = 0;
      await rest(pause(failures, Math.random()), signal);
    }
    return undefined;
  }

  async #follow(signal) {
    const since = this.#decoder.lastTime;
    const asked = query({
      container: this.container, follow: !this.previous, previous: this.previous, timestamps: true,
      ...(since ? { sinceTime: since.replace(/\.\d+/, '') } : { tailLines: this.first }),
    });
    const response = await send(this.path + asked, { signal, accept: '*/*' });
    const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();

    this.#decoder.reconnect();
    for (;;) {
      const { done, value } = await reader.read();
      if (done || signal.aborted) return;
      this.add(this.#decoder.push(value));
    }
  }

  /** Fetches the container's complete log. */
  async whole() {
    const response = await send(this.path + query({ container: this.container, previous: this.previous, timestamps: true }), { accept: '*/*' });
    return response.blob();
  }
}

export class Logs {
  #view = new LogView();
  #pods = [];
  #streams = new Map();

  /** `parameters` select a workload's pods; a single pod is passed to `update`. `asked` holds the URL's `container` and `previous`. */
  constructor({ metadata }, parameters, asked = new URLSearchParams()) {
    const box = (label, changed, checked = false) => {
      const input = h('input', { type: 'checkbox', checked, onchange: changed });
      return [input, h('label', {}, input, label)];
    };
    const [previous, previousLabel] = box('Previous', () => this.#anew(), asked.has('previous'));
    const [times, timesLabel] = box('Timestamps', () => this.#configureView());
    const [, wrapLabel] = box('Wrap', (event) => this.text.classList.toggle('wrap', event.target.checked), true);
    Object.assign(this, { metadata, parameters, previous, times, wanted: asked.get('container') });
    this.container = h('select', { 'aria-label': 'Container', onchange: () => this.#anew() });
    this.filter = h('input', { type: 'search', placeholder: 'Filter lines', 'aria-label': 'Filter lines', oninput: () => this.#configureView() });
    this.says = h('span', { class: 'says', role: 'status' });
    this.text = this.#view.element;
    this.element = h('div', { class: 'logs' },
      h('div', { class: 'bar' }, this.container, this.filter, previousLabel, timesLabel, wrapLabel,
        h('button', { title: 'Download the complete log from the node', onclick: () => this.#save().catch((error) => toast(error.message, true)) }, 'Download'), this.says), this.text);
  }

  start() {
    if (!this.parameters) return;
    this.watch = new Watch(place(find('', 'pods'), this.metadata.namespace), ({ rows }, error) => {
      if (error) this.says.textContent = error.message;
      else this.#follow([...rows.values()].map(({ object }) => object));
    }, { table: false, parameters: this.parameters });
  }

  stop() {
    this.watch?.stop();
    for (const stream of this.#streams.values()) stream.stop();
    this.#view.stop();
  }

  update(object) {
    if (!this.parameters) this.#follow([object]);
  }

  /** Restarts the streams with the current selection. */
  #anew() {
    for (const stream of this.#streams.values()) stream.stop();
    this.#streams.clear();
    this.#view.clear();
    this.#follow(this.#pods);
  }

  #follow(pods) {
    this.#pods = pods;
    const names = [...new Set(pods.flatMap(containersOf))];
    if (names.join() !== this.names) {
      const chosen = this.container.value || this.wanted || (pods[0] && mainContainer(pods[0]));
      this.names = names.join();
      const offered = names.length > 1 ? [...names.map((name) => [name, name]), [ALL, 'All containers']] : names.map((name) => [name, name]);
      this.container.replaceChildren(...offered.map(([value, text]) => h('option', { value, selected: value === chosen }, text)));
    }
    const chosen = this.container.value;
    const wanted = new Map(pods.flatMap((pod) => containersOf(pod).filter((name) => [ALL, name].includes(chosen))
      .map((name) => [`${pod.metadata.uid} ${name}`, [pod, name]])));
    this.left = Math.max(0, wanted.size - STREAMS);
    for (const [key, stream] of this.#streams) {
      if (wanted.has(key)) continue;
      stream.stop();
      this.#streams.delete(key);
    }
    const first = Math.ceil(FIRST / Math.min(STREAMS, wanted.size || 1));
    for (const [key, [pod, name]] of wanted) {
      const known = this.#streams.get(key);
      if (known) known.update(pod);
      else if (this.#streams.size < STREAMS) this.#open(key, pod, name, first);
    }
    this.#tell();
  }

  #open(key, pod, container, first) {
    const from = [this.parameters && short(pod.metadata.name), this.container.value === ALL && container].filter(Boolean).join(' ');
    const settled = Date.now() + SETTLING;
    const stream = new Stream(pod, container, {
      previous: this.previous.checked, first, tell: () => this.#tell(),
      source: from,
      add: (lines) => this.#view.add(lines, Boolean(from) && Date.now() < settled),
    });
    this.#streams.set(key, stream);
  }

  #tell() {
    const streams = [...this.#streams.values()];
    const troubles = [...new Set(streams.map(({ says }) => says).filter(Boolean))];
    const end = streams.length && streams.every(({ ended }) => ended) && (this.#view.isEmpty ? 'The log is empty.' : 'The log has ended.');
    const left = this.left ? `${this.left} more containers are not shown.` : '';
    this.says.textContent = [troubles.slice(0, 2).join(' ') || end || (streams.length ? '' : 'There are no pods.'), left].filter(Boolean).join(' ');
  }

  #configureView() {
    this.#view.configure({ filter: this.filter.value, timestamps: this.times.checked });
  }

  async #save() {
    const streams = [...this.#streams.values()];
    const parts = [];
    for (const stream of streams) {
      const { pod: { metadata }, container } = stream;
      if (streams.length > 1) parts.push(`==> ${metadata.name} ${container} <==\n`);
      // A container that has not started has no log.
      parts.push(await stream.whole().catch((error) => `${error.message}\n`));
    }
    const file = URL.createObjectURL(new Blob(parts, { type: 'text/plain' }));
    h('a', { href: file, download: `${[this.metadata.name, this.container.value].filter((name) => name !== ALL).join('-')}.log` }).click();
    setTimeout(() => URL.revokeObjectURL(file), 1000);
  }
}
